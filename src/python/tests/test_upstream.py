"""python-socketio's own manager tests, from its source archive."""

import importlib.metadata
import re
import subprocess
import sys
import tarfile

import pytest
from harness import python, until

CANNOT_PASS = {
    # It expects an error for a client that is not here. Like the Redis managers, ours asks the other servers.
    "test_enter_room_bad_namespace",
    # It expects a call of the private `_send_packet`. Ours sends the same bytes without decoding the event first.
    "test_emit_with_callback",
}


@pytest.mark.slow
def test_the_managers_pass_the_tests_of_python_socketio(tmp_path):
    wanted = f"python-socketio=={importlib.metadata.version('python-socketio')}"
    download = ["download", "--quiet", "--no-deps", "--no-binary", "python-socketio", "--dest", tmp_path, wanted]
    subprocess.run([sys.executable, "-m", "pip", *download], check=True, timeout=300)
    with tarfile.open(next(tmp_path.glob("*.tar.gz"))) as archive:
        for kind in ["common", "async"]:
            [name] = [name for name in archive.getnames() if name.endswith(f"/tests/{kind}/test_manager.py")]
            (tmp_path / f"test_{kind}.py").write_bytes(archive.extractfile(name).read())
    run = python("-m", "pytest", "-p", "upstream", "-p", "no:cacheprovider", "-q", "-rA", "--tb=short", tmp_path)
    until(lambda: not run.is_running(), "the end of pytest", timeout=300)
    run.wait()
    outcomes = re.findall(r"^(PASSED|FAILED|ERROR) \S+::(\w+)", run.output, re.MULTILINE)
    print(run.lines[-1])
    assert len(outcomes) > 70
    assert {name for outcome, name in outcomes if outcome != "PASSED"} == CANNOT_PASS
