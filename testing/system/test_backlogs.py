"""Checks that real job queues get past a large backlog, through the proxy of three servers.

Each of these libraries moves or deletes its whole backlog in one script, so a limit that refuses the script blocks the queue for good.
A case stores the backlog in bulk, lets the library send that request, and checks that no job is lost or duplicated.
"""

import contextlib
import re

import pytest

from cluster import ROOT, Connection, client_command, run, running

# The tool, the client script and the number of jobs of each case.
CASES = {
    "huey": ("python-queues", "backlog.py", 30_000),
    "laravel": ("laravel", "backlog.php", 70_000),
    "saq": ("python-queues", "backlog.py", 150_000),
    "bullmq-complete": ("node-clients", "backlog.js", 150_000),
    "bullmq-drain": ("node-clients", "backlog.js", 150_000),
    "rq": ("python-queues", "backlog.py", 100_000),
}
CASE_SECONDS_MAX = 900
RUNBOOK = ROOT / "docs/operations/backlogs.md"
# The sorted set with the delayed jobs, for the cases that can move in batches.
SCHEDULES = {"huey": "huey.schedule.mail", "laravel": "queues:default:delayed"}
CLIENT_TIMEOUT_SECONDS = 60

pytestmark = [pytest.mark.nightly, pytest.mark.tools("redis", *(tool for tool, *_ in CASES.values()))]


def drain(cluster, case, scale=1, remedy=contextlib.nullcontext):
    """Stores a backlog, and has the library process it inside the `remedy` context."""
    tool, script, jobs = CASES[case]
    cluster.start_proxy()
    command = client_command(tool, script, case, "127.0.0.1", cluster.port, jobs * scale, CLIENT_TIMEOUT_SECONDS)
    run(*command, "fill", timeout=CASE_SECONDS_MAX)
    with remedy(cluster.port):
        print(f"{jobs * scale:,} jobs took {float(run(*command, 'work', timeout=CASE_SECONDS_MAX)):.1f} s")


@pytest.mark.parametrize("case", CASES)
def test_default_limits(new_cluster, case):
    cluster = new_cluster()
    cluster.bootstrap()
    drain(cluster, case)


@pytest.mark.parametrize("case", CASES)
def test_runbook_limits(new_cluster, case):
    @contextlib.contextmanager
    def raised_limits(port):
        for setting in re.findall(r"pontoon config (\S+) (\d\S*)", RUNBOOK.read_text()):
            run("pontoon", "config", *setting, "--servers", f"127.0.0.1:{port}")
        yield

    # Three servers would need more cores than a small machine has.
    cluster = new_cluster()
    cluster.start(1)
    drain(cluster, case, 3, raised_limits)


@pytest.mark.parametrize("case", SCHEDULES)
def test_runbook_batches(new_cluster, case):
    def releasing_in_batches(port):
        key = SCHEDULES[case]
        Connection(port).call("RENAMENX", key, f"{key}:held")
        script = ["--eval", ROOT / "examples/release-jobs.lua", f"{key}:held", key, ",", 1000]
        return running(["redis-cli", "-p", port, "-r", -1, "-i", 0.1, *script])

    cluster = new_cluster()
    cluster.bootstrap()
    drain(cluster, case, 3, releasing_in_batches)
