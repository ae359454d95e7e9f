"""Checks that with default settings, the proxy leaves a silent server quickly but stays with a busy one."""

import contextlib
import itertools
import socket
import statistics
import time

import pytest

from cluster import SERVERS, Connection

pytestmark = pytest.mark.nightly

PAUSES_MAX = {"follower": 0.4, "leader": 0.9}

# Each script nearly exhausts one of a write's budgets: steps, memory or Lua work.
SLOW_SCRIPTS = [
    "local value = ('v'):rep(200) for i = 1, 240000 do redis.call('SET', 'slow' .. i, value, 'EX', 10) end",
    "for i = 1, 27 do redis.call('SETBIT', 'bits' .. i, 134217727, 1) end for i = 1, 27 do redis.call('EXPIRE', 'bits' .. i, 1) end",
    "local sum = 0 while true do sum = sum + 1 end",
]


@pytest.fixture
def cluster(new_cluster):
    # Four of the proxy's seeds accept connections but never reply.
    dead = [socket.create_server(("127.0.0.1", 0), backlog=0) for _ in range(4)]
    cluster = new_cluster()
    cluster.bootstrap()
    cluster.start_proxy(servers="".join(f"127.0.0.1:{one.getsockname()[1]}," for one in dead) + cluster.addresses())
    yield cluster


def test_silent_server(cluster):
    """Suspends the proxy's server with SIGSTOP, and measures how long the next write takes."""
    pauses = {role: [] for role in PAUSES_MAX}
    client = Connection(cluster.port)
    for role in [*PAUSES_MAX] * 9:
        route = int(cluster.proxy_samples("route")[0].split('member="')[1].split('"')[0])
        leader = route if role == "leader" else route % 3 + 1
        while cluster.leader() != leader:
            cluster.run("transfer-leader", leader)
        time.sleep(1 + len(pauses[role]) * 0.013)
        with cluster.frozen(route):
            began = time.monotonic()
            client.call("INCR", "n")
            pauses[role].append(time.monotonic() - began)
        cluster.run("wait")
    for role, limit in PAUSES_MAX.items():
        assert statistics.median(pauses[role]) <= limit, role


@pytest.mark.tools("redis")
def test_busy_server(cluster):
    """Runs a full load for ten minutes, with one of the slowest permitted writes every 15 s."""
    term = lambda: max(int(cluster.info(server)["raft_term"]) for server in SERVERS)
    first_term, end = term(), time.monotonic() + 600
    commands = [["SET", "key:__rand_int__", "v" * 64], ["GET", "key:__rand_int__"], ["ZADD", "board", 1, "__rand_int__"]]
    # The load uses all spare CPU time. At the servers' priority, it would also take the time
    # that a server needs to catch up after a slow write, so the cluster wouldn't be healthy.
    load = ["nice", "-n", 19, "redis-benchmark", "-p", cluster.port, "-c", 17, "-P", 16, "-r", 100_000, "-n", 2_000_000_000]
    start = lambda words: cluster.spawn("load", [*load, *words])
    processes = [start(words) for words in commands]
    for script in itertools.takewhile(lambda _: time.monotonic() < end, itertools.cycle(SLOW_SCRIPTS)):
        began = time.monotonic()
        with contextlib.suppress(ConnectionError):  # The infinite loop ends with an error.
            Connection(cluster.port).call("EVAL", script, 0)
        time.sleep(max(0, began + 15 - time.monotonic()))
        # redis-benchmark exits at its first error.
        processes = [process if process.poll() is None else start(words) for process, words in zip(processes, commands)]
    assert not [line for line in cluster.proxy_samples("failovers_total") if not line.endswith(" 0")]
    assert term() == first_term
