"""Runs `pontoon undo` under two instances of an application with Huey, BullMQ and Django sessions, each behind its own proxy.

Jobs record their runs in a file, which no undo can take back.
"""

import collections
import datetime
import itertools
import json
import re
import subprocess

import pytest

from cluster import Connection, client_command, eventually, progress, run, wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.in_memory, pytest.mark.tools("python-applications", "node-applications")]

JOBS, SESSIONS = 10, 10
CONFLICTS = 2


class Instance:
    """A proxy, and an application process for each language."""

    def __init__(self, shop, name, port):
        cluster, self.port = shop.cluster, port
        cluster.spawn(f"{name}-proxy", [cluster.binary, "proxy", "--servers", cluster.addresses(), "--listen", f"127.0.0.1:{port}"])
        eventually(lambda: Connection(port).call("DEL", "probe"))
        proxies = lambda: json.loads(cluster.call(1, "PONTOON", "STATUS"))["proxies"]
        self.id = wait_for("the proxy's id", lambda: next((proxy.get("id") for proxy in proxies() if proxy["name"].endswith(f":{port}")), None))

        def start(tool, script):
            command = client_command(tool, script, port, shop.journal)
            return cluster.spawn(f"{name}-{tool}", command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

        self.processes = [start("python-applications", "undo_huey_django.py"), start("node-applications", "undo_bullmq.js")]

    def django(self, *operation):
        return ask(self.processes[0], operation)

    def queues(self, *operation):
        """Runs an operation with both Huey and BullMQ."""
        return [ask(process, operation) for process in self.processes]

    def stop(self):
        for process in self.processes:
            process.kill()
            process.wait()


def ask(process, operation):
    print(json.dumps(operation), file=process.stdin, flush=True)
    return json.loads(process.stdout.readline())


class Shop:
    """A server with an archiver and two instances. Keeps track of all jobs and ids."""

    def __init__(self, cluster):
        self.cluster, self.archive, self.journal = cluster, cluster.directory / "archive", cluster.directory / "journal"
        self.jobs, self.ids, self.numbers = [], [], itertools.count()
        self.journal.touch()
        cluster.start(1)
        cluster.run("wait")
        cluster.spawn("archiver", [cluster.binary, "archive", self.archive, "--upload-interval", "100ms", "--servers", cluster.addresses()])
        self.good, self.bad = Instance(self, "good", cluster.port), Instance(self, "bad", cluster.port + 10)
        cluster.await_log("archiver", "base backup stored")

    def add_jobs(self, instance, queue, operations=("enqueue", "schedule")):
        for operation in operations:
            names = [f"{queue}-{next(self.numbers)}" for _ in range(JOBS)]
            self.jobs += [f"{library} {name}" for library in ["huey", "bullmq"] for name in names]
            self.ids += itertools.chain(*instance.queues(operation, queue, names))

    def add_orders(self, instance):
        self.ids += instance.django("order_ids", JOBS)

    def check(self, *queues):
        """Waits for the workers. Each job must have run exactly once, and each id must be unique."""
        assert sorted(set(self.ids)) == sorted(self.ids), "an id was repeated"
        runs = lambda: self.journal.read_text().splitlines()
        wait_for("every job", lambda: set(runs()) >= set(self.jobs))
        wait_for("empty queues", lambda: all(self.good.queues("backlog", queue) == [0, 0] for queue in queues))
        assert sorted(runs()) == sorted(self.jobs), "a job ran twice"

    def now(self):
        """Returns a time after all writes so far, and not after any later one."""
        now_ms = lambda: int(self.cluster.call(1, "EVAL", "redis.call('SET', 'mark', 1) local t = redis.call('TIME') return t[1] * 1000 + t[2] / 1000", 0))
        before = now_ms()
        wait_for("the next millisecond", lambda: now_ms() > before)
        return datetime.datetime.fromtimestamp((before + 1.5) / 1000, datetime.UTC).isoformat(timespec="milliseconds")

    def undo(self, since, *filters):
        """Undoes the faulty instance's writes, and returns the exit code and the output."""
        command = [self.cluster.binary, "undo", self.archive, "--since", since, "--proxy", self.bad.id, *filters]
        done = subprocess.run([*command, "--apply", "--wait", "2m", "--servers", self.cluster.addresses()], stdout=subprocess.PIPE, text=True)
        progress(done.stdout)
        return done.returncode, done.stdout


def test_undoing_a_proxy_repeats_no_job_and_no_id(cluster):
    """Only the faulty instance uses the queue `own` and the order ids, so no other write protects their keys."""
    shop = Shop(cluster)
    good, bad = shop.good, shop.bad
    revoked, *sessions = [good.django("log_in", "full") for _ in range(SESSIONS)]
    shop.add_orders(good)
    for queue in "own", "shared":
        shop.add_jobs(good, queue)

    since = shop.now()
    good.queues("work", "shared")
    shop.add_orders(bad)
    for queue in "own", "shared":
        bad.queues("work", queue)
        shop.add_jobs(bad, queue)
    shop.add_jobs(good, "shared")
    for session in revoked, *sessions:
        bad.django("set_cart", session, "empty")
    good.django("log_out", revoked)
    shop.check("own", "shared")
    bad.stop()

    assert shop.undo(since)[0] == CONFLICTS
    assert [good.django("cart", session) for session in [revoked, *sessions]] == [None] + ["full"] * len(sessions)
    good.queues("work", "own")
    shop.add_orders(good)
    for queue in "own", "shared":
        shop.add_jobs(good, queue)
    shop.check("own", "shared")


@pytest.mark.parametrize("command", ["flushdb", "del"])
def test_undoing_a_mass_deletion_needs_no_flag_while_workers_poll(cluster, command):
    shop = Shop(cluster)
    good, bad = shop.good, shop.bad
    sessions = [good.django("log_in", "full") for _ in range(SESSIONS)]
    for instance in good, bad:
        instance.queues("work", "shared")
        shop.add_jobs(instance, "shared")
        shop.add_orders(instance)
    shop.check("shared")
    shop.add_jobs(good, "shared", ["postpone"])

    since, operator = shop.now(), Connection(bad.port)
    operator.call(command, *(operator.call("KEYS", "*") if command == "del" else []))
    assert good.queues("backlog", "shared") == [0, 0] and good.django("cart", sessions[0]) is None

    def have_polled():
        """Whether Huey's scheduler, BullMQ's workers and their check for stalled jobs have each run their script again."""
        found = run(cluster.binary, "history", shop.archive, "--since", since, "--json", stderr=subprocess.DEVNULL)
        later = itertools.dropwhile(lambda write: write["command"] != command.upper(), map(json.loads, found.splitlines()))
        scripts = collections.Counter(write["script"] for write in later if write["script"])
        return sum(runs >= 3 for runs in scripts.values()) >= 3

    wait_for("polls of the empty queues", have_polled)
    code, output = shop.undo(since, "--command", command)
    # BullMQ's check for stalled jobs is no mere poll: it sets two keys and trims a third.
    left_alone = set(re.findall(r'^\w+ +db 0  "(.*?)"', output, re.MULTILINE))
    assert code == CONFLICTS and left_alone <= {f"bull:shared:{name}" for name in ["stalled-check", "meta", "events"]}

    assert [good.django("cart", session) for session in sessions] == ["full"] * SESSIONS
    assert good.queues("backlog", "shared") == [JOBS, JOBS]
    good.queues("promote", "shared")
    shop.add_orders(good)
    shop.add_jobs(good, "shared")
    shop.check("shared")
