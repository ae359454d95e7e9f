"""Runs all of redis-py's test_json.py: python3 redis_py_json.py PORT PROTOCOL."""

import os
import sys

import pytest


class SkipNothing:
    """Runs the tests that would skip themselves because `INFO` lists no JSON module."""

    def pytest_itemcollected(self, item):
        item.own_markers = [marker for marker in item.own_markers if marker.name != "skipif"]


url = f"redis://127.0.0.1:{sys.argv[1]}/0?socket_timeout=60"
flags = [f"--redis-url={url}", f"--redis-mod-url={url}", f"--protocol={sys.argv[2]}"]
os.chdir(sys.prefix)
sys.exit(pytest.main(["tests/test_json.py", "-q", "--tb=short", "--disable-warnings", "-pno:cacheprovider", *flags], [SkipNothing()]))
