#!/usr/bin/env python3
"""Shows that the proxy leaves a silent server quickly, and stays with a busy one. All settings are the defaults.

`silent` stops the server in use with SIGSTOP, and prints the median pause of a write. Four given addresses are dead.
`busy` keeps a healthy cluster under full load, with one of the slowest permitted writes every 15 s. It prints the moves
and the elections. The script exits with 1 if a pause is too long, or the busy cluster has a move or an election.

    cargo build --release && bench/moves.py --pontoon target/release/pontoon silent busy
"""

import contextlib
import itertools
import signal
import socket
import statistics
import subprocess
import sys
import time
import urllib.request

from support import Cluster, Connection, argument_parser, eventually, info, running

SERVERS = [1, 2, 3]
PAUSES_MAX = {"follower": 0.4, "leader": 0.9}

# Each takes nearly the most steps, or the most work of Lua, that a write may.
SLOW_SCRIPTS = [
    "local value = ('v'):rep(200) for i = 1, 240000 do redis.call('SET', 'slow' .. i, value, 'EX', 10) end",
    "for i = 1, 27 do redis.call('SETBIT', 'bits' .. i, 134217727, 1) end for i = 1, 27 do redis.call('EXPIRE', 'bits' .. i, 1) end",
    "local sum = 0 while true do sum = sum + 1 end",
]


@contextlib.contextmanager
def cluster_with_proxy(options):
    """Yields the cluster, and the ports of its proxy for clients and for metrics."""
    port, admin = options.port + 10, options.port + 11
    # These accept connections, and never answer.
    dead = [socket.create_server(("127.0.0.1", 0), backlog=0) for _ in range(4)]
    with Cluster(options.pontoon, options.port) as cluster:
        founders = ",".join(f"{server}=127.0.0.1:{options.port + 1000 + server}" for server in SERVERS)
        for server in SERVERS:
            cluster.start(server, "--id", str(server), "--cluster", founders)
        cluster.run("wait")
        servers = ",".join(f"127.0.0.1:{at}" for at in [*(one.getsockname()[1] for one in dead), *cluster.ports()])
        proxy = [options.pontoon, "proxy", "--servers", servers, "--listen", f"127.0.0.1:{port}"]
        with running([*proxy, "--admin-listen", f"127.0.0.1:{admin}", "--log-level", options.log_level]):
            eventually(lambda: Connection(port).call("SET", "n", 0))
            yield cluster, port, admin


def samples(admin, name):
    with urllib.request.urlopen(f"http://127.0.0.1:{admin}/metrics") as page:
        return [line for line in page.read().decode().splitlines() if line.startswith(f"pontoon_proxy_{name}")]


def silent(options):
    pauses = {role: [] for role in PAUSES_MAX}
    with cluster_with_proxy(options) as (cluster, port, admin):
        client = Connection(port)
        for role in [*PAUSES_MAX] * options.rounds:
            route = int(samples(admin, "route")[0].split('member="')[1].split('"')[0])
            leader = route if role == "leader" else route % 3 + 1
            while cluster.leader() != leader:
                cluster.run("transfer", str(leader))
            time.sleep(1 + len(pauses[role]) * 0.013)
            cluster.processes[route].send_signal(signal.SIGSTOP)
            began = time.monotonic()
            client.call("INCR", "n")
            pauses[role].append(time.monotonic() - began)
            cluster.processes[route].send_signal(signal.SIGCONT)
            cluster.run("wait")
    for role, seconds in pauses.items():
        print(f"behind a silent {role}: median {statistics.median(seconds):.2f} s, longest {max(seconds):.2f} s")
    return all(statistics.median(pauses[role]) <= limit for role, limit in PAUSES_MAX.items())


def busy(options):
    with cluster_with_proxy(options) as (cluster, port, admin), contextlib.ExitStack() as loads:
        term = lambda: max(int(cluster.info(server)["raft_term"]) for server in SERVERS)
        first_term, end, times = term(), time.monotonic() + options.minutes * 60, []
        commands = [["SET", "key:__rand_int__", "v" * 64], ["GET", "key:__rand_int__"], ["ZADD", "board", 1, "__rand_int__"]]
        load = ["redis-benchmark", "-p", port, "-c", 17, "-P", 16, "-r", 100_000, "-n", 2_000_000_000]
        start = lambda words: loads.enter_context(running([*load, *words], stderr=subprocess.DEVNULL))
        processes, errors = [start(words) for words in commands], 0
        for script in itertools.takewhile(lambda _: time.monotonic() < end, itertools.cycle(SLOW_SCRIPTS)):
            began = time.monotonic()
            with contextlib.suppress(ConnectionError):  # The endless one is stopped with an error.
                Connection(port).call("EVAL", script, 0)
            times.append(time.monotonic() - began)
            time.sleep(max(0, began + 15 - time.monotonic()))
            # redis-benchmark ends at its first error.
            for at in [at for at, process in enumerate(processes) if process.poll() is not None]:
                processes[at], errors = start(commands[at]), errors + 1
        moves, elections = [line for line in samples(admin, "moves_total") if not line.endswith(" 0")], term() - first_term
        requests = sum(int(info(at, "stats")["total_commands_processed"]) for at in cluster.ports())
    print(f"{requests:,} requests and {len(times)} slow writes of up to {max(times):.1f} s: ", end="")
    print(f"{errors} errors, {elections} elections, moves: {moves or 0}")
    return not moves and not elections


parser = argument_parser(__doc__, port=17500)
parser.add_argument("parts", nargs="+", choices=["silent", "busy"])
parser.add_argument("--rounds", type=int, default=9)
parser.add_argument("--minutes", type=float, default=10)
parser.add_argument("--log-level", default="off", help="that of the proxy")
options = parser.parse_args()
sys.exit(not all([{"silent": silent, "busy": busy}[part](options) for part in options.parts]))
