#!/usr/bin/env python3
"""Runs RQ, Celery, Sidekiq, Django's cache, Dramatiq and BullMQ in pinned databases, from one shard to four.

Another client writes to a spread database, and a server dies by `kill -9` in each split. No application may see an error,
each job must run exactly once, and each pinned database must end in the shard of its pin.
"""

import contextlib
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

from cluster import PATIENT, WAIT_SECONDS_MAX, Connection, argument_parser, client_command, install, progress, wait_for
from shards import BUSY_FLAGS, SPLITS, Shards

# By the number of its database: each application's tool and script, its pin, and a command whose result grows as it works.
APPLICATIONS = {
    0: ("python-applications", "rq_jobs.py", 16000, "ZCARD rq:finished:jobs"),
    1: ("python-applications", "celery_tasks.py", 8192, "LLEN finished"),
    2: ("sidekiq", "sidekiq_jobs.rb", 12288, "LLEN finished"),
    3: ("python-applications", "django_cache.py", 4096, "DBSIZE"),
    4: ("python-applications", "dramatiq_jobs.py", 4095, "LLEN finished"),
    5: ("node-applications", "bullmq_untagged.js", 9000, "ZCARD bull:mail:completed"),
}
SPREAD = 6


def connect(port, database):
    connection = Connection(port)
    connection.call("SELECT", database)
    return connection


def count_in_all_shards(port, until, pause):
    connection, rounds = connect(port, SPREAD), 0
    while not until.exists():
        rounds += 1
        # Each quarter of the slots has one of these keys.
        assert [int(connection.call("INCR", key)) for key in "abcd"] == [rounds] * 4
        time.sleep(pause)
    return f"the spread database: each of {4 * rounds} writes ran once"


def await_work(cluster, processes):
    measure = lambda database: int(connect(cluster.port, database).call(*APPLICATIONS[database][3].split()))
    for database, before in [(database, measure(database)) for database in processes]:
        script, process = APPLICATIONS[database][1], processes[database]
        wait_for(f"{script} to go on", lambda: process.poll() is not None or measure(database) > before + 1)
        assert process.poll() is None, f"{script} has ended"


def check_places(cluster):
    for shard, servers in cluster.shards.items():
        port = cluster.port + cluster.leader(servers)
        found = [database for database in range(16) if connect(port, database).call("RANDOMKEY")]
        pinned = [database for database, (_, _, pin, _) in APPLICATIONS.items() if cluster.owner(pin) == shard]
        assert found == [*pinned, SPREAD], f"shard {shard} has the databases {found}"


def end_with_workers(process):
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


def main():
    parser = argument_parser(__doc__, port=18400)
    parser.add_argument("--short", action="store_true", help="one split, and few jobs")
    options = parser.parse_args()
    splits, pause = (SPLITS[:1], 0.5) if options.short else (SPLITS, 0.05)
    install(*{tool for tool, *_ in APPLICATIONS.values()})
    with Shards(options.pontoon, options.port, *BUSY_FLAGS) as cluster, ThreadPoolExecutor() as threads, contextlib.ExitStack() as end:
        cluster.bootstrap()
        cluster.start_proxy(*PATIENT)
        cluster.run("pin", ",".join(f"{database}:{pin}" for database, (_, _, pin, _) in APPLICATIONS.items()))
        until, processes = cluster.directory / "until", {}
        end.callback(until.touch)
        environment = {**os.environ, "PONTOON_CI_UNTIL": str(until), "PONTOON_CI_PAUSE": str(pause)}
        for database, (tool, script, *_) in APPLICATIONS.items():
            command = client_command(tool, script, cluster.port)
            processes[database] = cluster.spawn(script, command, env=environment, start_new_session=True)
            end.callback(end_with_workers, processes[database])
        spread = threads.submit(count_in_all_shards, cluster.port, until, pause)
        await_work(cluster, processes)
        for at, victim, at_cut in splits:
            progress(f"split at {at}, with kill -9 of the {victim} in the phase {cluster.split_with_fault(at, victim, at_cut)}")
            await_work(cluster, processes)
        check_places(cluster)
        until.touch()
        print(spread.result())
        for database, (_, script, *_) in APPLICATIONS.items():
            # Workers log their errors, and go on. So any line besides the result is a failure.
            code = processes[database].wait(5 * WAIT_SECONDS_MAX)
            lines = cluster.log(script).replace("worker: Warm shutdown (MainProcess)", "").strip().splitlines()
            assert code == 0 and len(lines) == 1, f"{script} has failed"
            print(lines[0])


if __name__ == "__main__":
    main()
