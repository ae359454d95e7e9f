"""Runs RQ, Celery, Sidekiq, Django's cache, Dramatiq and BullMQ in pinned databases, from one shard to four.

Another client writes to a spread database, and a server is killed during each split. No application may see an error,
each job must run exactly once, and each pinned database must end up in the shard that owns its slot.
"""

import contextlib
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import PATIENT, WAIT_SECONDS_MAX, Connection, client_command, progress, wait_for
from test_shards import BUSY_FLAGS, SPLITS, Shards

# For each database: the application's tool and script, the pinned slot, and a command that measures progress.
APPLICATIONS = {
    0: ("python-applications", "rq_jobs.py", 16000, "ZCARD rq:finished:jobs"),
    1: ("python-applications", "celery_tasks.py", 8192, "LLEN finished"),
    2: ("sidekiq", "sidekiq_jobs.rb", 12288, "LLEN finished"),
    3: ("python-applications", "django_cache.py", 4096, "DBSIZE"),
    4: ("python-applications", "dramatiq_jobs.py", 4095, "LLEN finished"),
    5: ("node-applications", "bullmq_untagged.js", 9000, "ZCARD bull:mail:completed"),
}
SPREAD = 6
PAUSE_SECONDS = 0.05


def connect(port, database):
    connection = Connection(port)
    connection.call("SELECT", database)
    return connection


def count_in_all_shards(port, until):
    connection, rounds = connect(port, SPREAD), 0
    while not until.exists():
        rounds += 1
        # Each quarter of the slots has one of these keys.
        assert [int(connection.call("INCR", key)) for key in "abcd"] == [rounds] * 4
        time.sleep(PAUSE_SECONDS)
    return f"the spread database: each of {4 * rounds} writes ran once"


def await_work(cluster, processes):
    measure = lambda database: int(connect(cluster.port, database).call(*APPLICATIONS[database][3].split()))
    for database, before in [(database, measure(database)) for database in processes]:
        script, process = APPLICATIONS[database][1], processes[database]
        wait_for(f"{script} to make progress", lambda: process.poll() is not None or measure(database) > before + 1)
        assert process.poll() is None, f"{script} has exited"


def check_placement(cluster):
    for shard, servers in cluster.shards.items():
        port = cluster.port + cluster.leader(servers)
        found = [database for database in range(16) if connect(port, database).call("RANDOMKEY")]
        pinned = [database for database, (_, _, pin, _) in APPLICATIONS.items() if cluster.owner(pin) == shard]
        assert found == [*pinned, SPREAD], f"shard {shard} has the databases {found}"


def kill_with_workers(process):
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.tools(*(tool for tool, *_ in APPLICATIONS.values()))
@pytest.mark.nightly
def test_pinned(new_cluster):
    cluster = new_cluster(*BUSY_FLAGS, kind=Shards)
    with ThreadPoolExecutor() as threads, contextlib.ExitStack() as end:
        cluster.bootstrap()
        cluster.start_proxy(*PATIENT)
        cluster.run("pin", ",".join(f"{database}:{pin}" for database, (_, _, pin, _) in APPLICATIONS.items()))
        until, processes = cluster.directory / "until", {}
        end.callback(until.touch)
        environment = {**os.environ, "PONTOON_CI_UNTIL": str(until), "PONTOON_CI_PAUSE": str(PAUSE_SECONDS)}
        for database, (tool, script, *_) in APPLICATIONS.items():
            command = client_command(tool, script, cluster.port)
            processes[database] = cluster.spawn(script, command, env=environment, start_new_session=True)
            end.callback(kill_with_workers, processes[database])
        spread = threads.submit(count_in_all_shards, cluster.port, until)
        await_work(cluster, processes)
        for at, victim, at_cut in SPLITS:
            progress(f"split at {at}, with kill -9 of the {victim} in the phase {cluster.split_with_fault(at, victim, at_cut)}")
            await_work(cluster, processes)
        check_placement(cluster)
        until.touch()
        print(spread.result())
        for database, (_, script, *_) in APPLICATIONS.items():
            # Workers log their errors and carry on, so any line besides the result is a failure.
            code = processes[database].wait(5 * WAIT_SECONDS_MAX)
            lines = cluster.log(script).replace("worker: Warm shutdown (MainProcess)", "").strip().splitlines()
            assert code == 0 and len(lines) == 1, f"{script} has failed"
            print(lines[0])
