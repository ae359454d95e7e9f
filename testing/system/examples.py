#!/usr/bin/env python3
"""Installs the wheel from its file into a new virtual environment, and runs the example tests for pytest and Node.

Prints how long that takes. Each example kills the leader.
"""

import os
import time

from cluster import ROOT, TOOLS, Programs, argument_parser, install, run


# The fixture must end although the worker has inherited the cluster's stdin.
WITH_WORKER = """
import multiprocessing, signal, redis
def test_worker(pontoon):
    multiprocessing.get_context("fork").Process(target=signal.pause, daemon=True).start()
    assert redis.Redis.from_url(pontoon.url).incr("jobs") == 1
"""


def main():
    arguments = argument_parser(__doc__).parse_args()
    install("wheel", "node-clients")
    with Programs() as programs:
        wheel = run(ROOT / "packaging/wheel", arguments.pontoon, programs.directory).strip()
        environment, temporary = programs.directory / "environment", programs.directory / "temporary"
        temporary.mkdir()
        variables = {**os.environ, "TMPDIR": str(temporary), "PYTHONDONTWRITEBYTECODE": "1"}

        began = time.monotonic()
        run("python3", "-m", "venv", environment)
        run(environment / "bin/pip", "install", "--no-index", "--find-links", TOOLS / "wheel/downloads", wheel, "redis")
        run(environment / "bin/pytest", "-p", "no:cacheprovider", ROOT / "examples/test_failover.py", env=variables)
        print(f"a new environment, the wheel and the example for pytest: {time.monotonic() - began:.1f} s")

        (worker := programs.directory / "test_worker.py").write_text(WITH_WORKER)
        run("timeout", 120, environment / "bin/pytest", worker, env=variables | {"PONTOON_PASSWORD": "of another cluster"})

        variables |= {"PATH": f"{environment}/bin:{os.environ['PATH']}", "NODE_PATH": f"{TOOLS}/node-clients/node_modules"}
        run("node", "--test", ROOT / "examples/failover.test.js", env=variables)
        assert not list(temporary.glob("pontoon*")), "a cluster has left its directory behind"


main()
