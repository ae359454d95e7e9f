#!/usr/bin/env python3
"""Shows that the proxy leaves a silent server quickly, and stays with a busy one. All settings are the defaults.

`silent` stops the server in use with SIGSTOP, and prints the median pause of a write. Four given addresses are dead.
`busy` keeps a healthy cluster under full load, with one of the slowest permitted writes every 15 s. It prints the failovers
and the elections. The script exits with 1 if a pause is too long, or the busy cluster has a failover or an election.

    cargo build --release && testing/system/moves.py --pontoon target/release/pontoon silent busy
"""

import contextlib
import itertools
import socket
import statistics
import sys
import time

from cluster import SERVERS, Cluster, Connection, argument_parser, install, print_header, print_row

PAUSES_MAX = {"follower": 0.4, "leader": 0.9}

# Each takes most of a write's steps, memory or time in Lua.
SLOW_SCRIPTS = [
    "local value = ('v'):rep(200) for i = 1, 240000 do redis.call('SET', 'slow' .. i, value, 'EX', 10) end",
    "for i = 1, 27 do redis.call('SETBIT', 'bits' .. i, 134217727, 1) end for i = 1, 27 do redis.call('EXPIRE', 'bits' .. i, 1) end",
    "local sum = 0 while true do sum = sum + 1 end",
]


@contextlib.contextmanager
def cluster_with_proxy(options):
    # These accept connections, and never answer.
    dead = [socket.create_server(("127.0.0.1", 0), backlog=0) for _ in range(4)]
    with Cluster(options.pontoon, options.port) as cluster:
        cluster.bootstrap()
        cluster.start_proxy(servers="".join(f"127.0.0.1:{one.getsockname()[1]}," for one in dead) + cluster.addresses())
        yield cluster


def silent(options):
    pauses = {role: [] for role in PAUSES_MAX}
    with cluster_with_proxy(options) as cluster:
        client = Connection(cluster.port)
        for role in [*PAUSES_MAX] * options.rounds:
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
    print_header("silent server", "median pause, s", "longest pause, s")
    for role, seconds in pauses.items():
        print_row(role, f"{statistics.median(seconds):.2f}", f"{max(seconds):.2f}")
    print()
    return all(statistics.median(pauses[role]) <= limit for role, limit in PAUSES_MAX.items())


def busy(options):
    with cluster_with_proxy(options) as cluster:
        term = lambda: max(int(cluster.info(server)["raft_term"]) for server in SERVERS)
        first_term, end, times = term(), time.monotonic() + options.minutes * 60, []
        commands = [["SET", "key:__rand_int__", "v" * 64], ["GET", "key:__rand_int__"], ["ZADD", "board", 1, "__rand_int__"]]
        # The load uses all spare CPU time. At the servers' priority, it would also take the time
        # that a server needs to catch up after a slow write, so the cluster wouldn't be healthy.
        load = ["nice", "-n", 19, "redis-benchmark", "-p", cluster.port, "-c", 17, "-P", 16, "-r", 100_000, "-n", 2_000_000_000]
        start = lambda words: cluster.spawn("load", [*load, *words])
        processes, errors = [start(words) for words in commands], 0
        for script in itertools.takewhile(lambda _: time.monotonic() < end, itertools.cycle(SLOW_SCRIPTS)):
            began = time.monotonic()
            with contextlib.suppress(ConnectionError):  # The endless one is stopped with an error.
                Connection(cluster.port).call("EVAL", script, 0)
            times.append(time.monotonic() - began)
            time.sleep(max(0, began + 15 - time.monotonic()))
            # redis-benchmark ends at its first error.
            for at in [at for at, process in enumerate(processes) if process.poll() is not None]:
                processes[at], errors = start(commands[at]), errors + 1
        failovers, elections = [line for line in cluster.proxy_samples("failovers_total") if not line.endswith(" 0")], term() - first_term
        requests = sum(int(cluster.info(server, "stats")["total_commands_processed"]) for server in SERVERS)
    print_header("requests", "slow writes", "slowest, s", "errors", "elections", "failovers")
    print_row(f"{requests:,}", len(times), f"{max(times):.1f}", errors, elections, ", ".join(failovers) or 0)
    print()
    return not failovers and not elections


parser = argument_parser(__doc__, port=17500)
parser.add_argument("parts", nargs="+", choices=["silent", "busy"])
parser.add_argument("--rounds", type=int, default=9)
parser.add_argument("--minutes", type=float, default=10)
options = parser.parse_args()
install("redis")
sys.exit(not all([{"silent": silent, "busy": busy}[part](options) for part in options.parts]))
