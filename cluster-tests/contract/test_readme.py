"""The files and tests that the README names exist."""

import re

from harness import CONTRACT, REPOSITORY

FOLDERS = ["cluster-tests/contract", "cluster-tests/tests", "cluster-tests/src", "src/nodejs/tests", "src/python/tests"]


def test_each_name_is_one_file_or_one_of_its_tests():
    files = [file for folder in FOLDERS for file in (REPOSITORY / folder).rglob("*")]
    names = re.findall(r"`([\w./-]+\.(?:py|rs|mjs))(?:::(\w+))?`", (CONTRACT / "README.md").read_text())
    assert names
    for path, test in names:
        found = [file for file in files if file.as_posix().endswith(f"/{path}")]
        assert len(found) == 1, f"{path} names {found}"
        assert not test or re.search(rf"\b(def|fn) {test}\(", found[0].read_text()), f"{path} has no test {test}"
