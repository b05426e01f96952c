"""A pytest plugin that prints the duration of each file, and the command that repeats each failed test."""

import collections
import os
import re
import shlex


def pytest_terminal_summary(terminalreporter):
    reports = [it for group in terminalreporter.stats.values() for it in group if hasattr(it, "outcome")]
    seconds = collections.Counter()
    for report in reports:
        seconds[report.nodeid.partition("::")[0]] += getattr(report, "duration", 0)
    for file, duration in reversed(seconds.most_common()):
        terminalreporter.write_line(f"{duration:5.0f} s  {file}")
    for test in sorted({re.sub(r"^[^:]*/", "", report.nodeid) for report in reports if report.failed}):
        terminalreporter.write_line(f"to repeat: {os.environ['TEST_COMMAND']} {shlex.quote(test)}")
