#!/usr/bin/env python3
"""Checks that real job queues get past a large backlog, through the proxy of three servers.

Each of these libraries moves or deletes its whole backlog in one script, so a limit that refuses the script blocks the queue for good.
A case stores the backlog in bulk, lets the library send that request, and checks that no job is lost or duplicated.
"""

import contextlib
import re
import subprocess
import sys

from cluster import ROOT, Cluster, Connection, argument_parser, client_command, install, print_header, print_row, run, running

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

parser = argument_parser(__doc__, 17400)
parser.add_argument("cases", nargs="*", default=CASES, metavar="CASE", help=f"some of: {', '.join(CASES)}")
parser.add_argument("--scale", type=float, default=1, help="multiplies the number of jobs")
parser.add_argument("--one-server", action="store_true", help="for machines with few cores")
parser.add_argument("--set", action="append", default=[], metavar="NAME=VALUE", help="changes a cluster setting")
parser.add_argument("--runbook", choices=["limits", "batches"], help="raises the limits, or moves the jobs in batches, as the manual says")
parser.add_argument("--flags", type=str.split, default=[], help="server flags, as in --flags='--request-timeout 30s'")
parser.add_argument("--client-timeout", type=int, default=60, metavar="SECONDS")
parser.add_argument("--address", metavar="HOST:PORT", help="uses a running server, such as Redis, whose database 0 must be empty")
options = parser.parse_args()
if unknown := set(options.cases) - set(CASES):
    parser.error(f"unknown cases: {', '.join(unknown)}")
if options.runbook == "limits":
    options.set[:0] = map("=".join, re.findall(r"pontoon config (\S+) (\d\S*)", RUNBOOK.read_text()))
if options.runbook == "batches":
    options.cases = [case for case in options.cases if case in SCHEDULES]


@contextlib.contextmanager
def empty_database():
    """Yields the host and the port for one case."""
    if options.address:
        host, port = options.address.rsplit(":", 1)
        assert Connection(port, host).call("DBSIZE") == b"0", f"database 0 of {options.address} isn't empty"
        try:
            yield host, port
        finally:
            Connection(port, host).call("FLUSHDB")
        return
    with Cluster(options.pontoon, options.port, *options.flags) as cluster:
        if options.one_server:
            cluster.start(1)
        else:
            cluster.bootstrap()
        cluster.start_proxy()
        yield "127.0.0.1", cluster.port


def releasing_in_batches(host, port, key):
    Connection(port, host).call("RENAMENX", key, f"{key}:held")
    script = ["--eval", ROOT / "examples/release-jobs.lua", f"{key}:held", key, ",", 1000]
    return running(["redis-cli", "-h", host, "-p", port, "-r", -1, "-i", 0.1, *script])


def work_off(case, tool, script, jobs):
    """Returns the duration of the library's call, in seconds."""
    with empty_database() as (host, port):
        command = client_command(tool, script, case, host, port, jobs, options.client_timeout)
        run(*command, "fill", timeout=CASE_SECONDS_MAX)
        for setting in options.set:
            run(options.pontoon, "config", *setting.split("=", 1), "--servers", f"{host}:{port}")
        with releasing_in_batches(host, port, SCHEDULES[case]) if options.runbook == "batches" else contextlib.nullcontext():
            return float(run(*command, "work", timeout=CASE_SECONDS_MAX))


install(*{CASES[case][0] for case in options.cases})
failed = []
print_header("case", "jobs", "seconds")
for case in options.cases:
    tool, script, jobs = CASES[case]
    jobs = round(jobs * options.scale)
    try:
        print_row(case, jobs, f"{work_off(case, tool, script, jobs):.1f}")
    except (AssertionError, subprocess.TimeoutExpired) as error:
        print_row(case, jobs, "FAILED")
        failed.append(f"{case}: {error}")
sys.exit("\n".join(failed) or None)
