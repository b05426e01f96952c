"""This suite shares the harness and the fixtures of `src/python/tests`, which `test-python.sh` puts on the path."""

pytest_plugins = ["isolation"]
