#!/usr/bin/env python3
"""Measures processor time and bytes written per operation: of this build, of another one, and of Redis.

All servers have their default settings, and Redis fsyncs each write. 50 clients keep 16 requests in flight each.
The systems take turns. A round is charged with all that its servers do until their next round, so flushes and
compactions count. Times and rates are medians of the rounds. Bytes are the mean, because few rounds have a flush.

    .ci/install redis node-applications
    cargo build --profile dist && bench/costs.py --baseline ../older/pontoon --redis /opt/redis-8.8/redis-server
    bench/costs.py --servers 3 --only ZADD list     # the workloads with one of these words in their names
"""

import contextlib
import itertools
import os
import statistics
import subprocess
import tempfile
import time

from support import Cluster, Connection, argument_parser, eventually, redis_benchmark, running, store_leaderboard

CLIENTS, IN_FLIGHT = 50, 16
VALUE = os.urandom(128).hex()
MILLION = 1_000_000


def fill(count, command, words_of):
    """Returns a function that stores `count` items, a thousand with each `command`."""

    def store(port):
        connection = Connection(port)
        for first in range(0, count, 1000):
            connection.call(*command, *(word for number in range(first, first + 1000) for word in words_of(number)))

    return store


def strings(count):
    return fill(count, ["MSET"], lambda number: (f"key:{number:012}", os.urandom(128).hex()))


def commands(keys, *lines):
    """Returns a load that shares its operations among these commands. `__rand_int__` is below `keys`."""

    def run(port, operations):
        for line in lines:
            redis_benchmark(port, line.split(), operations // len(lines), keys)

    return run


def messages(port, operations, runs=itertools.count()):
    """Adds, delivers and acknowledges messages. Each client has a stream of its own."""
    streams = {f"stream:{run}": Connection(port) for run in itertools.islice(runs, CLIENTS)}
    for stream, connection in streams.items():
        connection.call("XGROUP", "CREATE", stream, "workers", "$", "MKSTREAM")
    batch = IN_FLIGHT // 3
    for first in range(1, operations // CLIENTS + 1, batch):
        for stream, connection in streams.items():
            message = f"XADD {stream} %d-0 job {VALUE[:32]}\r\n"
            message += f"XREADGROUP GROUP workers me COUNT 1 STREAMS {stream} >\r\nXACK {stream} workers %d-0\r\n"
            connection.socket.sendall("".join(message % (id, id) for id in range(first, first + batch)).encode())
        for connection in streams.values():
            replies = b""
            while replies.count(b"\r\n:1\r\n") < batch:
                replies += connection.socket.recv(1 << 16) or b"\r\n-closed"
                assert b"\r\n-" not in b"\r\n" + replies, replies


def jobs(port, operations):
    environment = {"NODE_PATH": "target/tools/node-applications/node_modules", **os.environ}
    subprocess.check_output(["node", "bench/bullmq.js", str(port), str(operations)], env=environment)


def leaderboard(members, title):
    loads = {
        f"`ZADD`, {title} members": commands(members, "ZADD board __rand_int__ player:__rand_int__"),
        f"`ZRANK`, {title} members": commands(members, "ZRANK board player:__rand_int__"),
    }
    return lambda port: store_leaderboard(port, members), loads


# Each data set: a function that stores it, and its workloads by name.
DATA_SETS = [
    (strings(100_000), {
        "`GET`, 100,000 keys": commands(100_000, "GET key:__rand_int__"),
        "`SET`, 100,000 keys": commands(100_000, f"SET key:__rand_int__ {VALUE}"),
        "`INCR`, 100,000 keys": commands(100_000, "INCR counter:__rand_int__"),
    }),
    (strings(MILLION), {"`GET`, a million keys": commands(MILLION, "GET key:__rand_int__")}),
    (fill(MILLION, ["RPUSH", "list"], lambda number: [f"job:{number:012}"]), {
        "`LPUSH` and `RPOP`, list of a million": commands(MILLION, "LPUSH list job:__rand_int__", "RPOP list"),
    }),
    (fill(MILLION, ["HSET", "hash"], lambda number: [f"field:{number:012}", f"{number:012}"]), {
        "`HSET`, a million fields": commands(MILLION, "HSET hash field:__rand_int__ __rand_int__"),
        "`HGET`, a million fields": commands(MILLION, "HGET hash field:__rand_int__"),
    }),
    leaderboard(100_000, "100,000"),
    leaderboard(2 * MILLION, "2 million"),
    (lambda port: None, {"stream message: `XADD`, `XREADGROUP`, `XACK`": messages, "BullMQ job": jobs}),
]


class System:
    """Running servers, and the port for clients."""

    def __init__(self, port, processes):
        self.port, self.pids = port, [process.pid for process in processes]

    def counters(self):
        """Returns the processor time in µs and the bytes written so far, of all servers and their ended children."""
        ticks = written = 0
        for pid in self.pids:
            with open(f"/proc/{pid}/stat") as stat, open(f"/proc/{pid}/io") as io:
                ticks += sum(map(int, stat.read().rsplit(")")[-1].split()[11:15]))
                written += int(dict(line.split(":") for line in io)["write_bytes"])
        return ticks * MILLION / os.sysconf("SC_CLK_TCK"), written


def pontoon(stack, program, port, servers):
    cluster = stack.enter_context(Cluster(program, port))
    cluster.start(1)
    for server in range(2, servers + 1):
        cluster.join(server)
    eventually(lambda: Connection(port + servers).call("SET", "ready", 1))
    while any(cluster.info(server)["raft_role"] not in ("leader", "follower") for server in cluster.processes):
        time.sleep(0.1)
    return System(port + cluster.leader(), cluster.processes.values())


def redis(stack, program, port):
    folder = stack.enter_context(tempfile.TemporaryDirectory())
    flags = ["--port", port, "--dir", folder, "--save", "", "--appendonly", "yes", "--appendfsync", "always"]
    process = stack.enter_context(running([program, *flags]))
    eventually(lambda: Connection(port).call("PING"))
    return System(port, [process])


def timed(load, system, operations):
    started = time.monotonic()
    load(system.port, operations)
    return time.monotonic() - started


def measure(systems, load, options):
    """Returns µs per operation, bytes per operation and operations per second, for each system."""
    sizes, counters, seconds = {}, {name: [] for name in systems}, {name: [] for name in systems}
    for name, system in systems.items():
        operations = 2_000
        while (took := timed(load, system, operations)) < options.seconds / 4:
            operations *= 3
        sizes[name] = int(operations * options.seconds / took) // 4_000 * 4_000 or 4_000
    for _ in range(options.rounds):
        for name, system in systems.items():
            counters[name].append(system.counters())
            seconds[name].append(timed(load, system, sizes[name]))
    for name, system in systems.items():
        micros, written = zip(*counters[name], system.counters())
        yield (
            statistics.median(after - before for before, after in itertools.pairwise(micros)) / sizes[name],
            (written[-1] - written[0]) / options.rounds / sizes[name],
            sizes[name] / statistics.median(seconds[name]),
        )


def main():
    arguments = argument_parser(__doc__, 17901)
    arguments.add_argument("--baseline", help="another build of pontoon")
    arguments.add_argument("--redis", default="redis-server", help="the program of Redis, or '' for none")
    arguments.add_argument("--servers", type=int, choices=[1, 3], default=1, help="of each build")
    arguments.add_argument("--rounds", type=int, default=5)
    arguments.add_argument("--seconds", type=float, default=10, help="of each round and system")
    arguments.add_argument("--only", nargs="+", default=[""], help="words in the names of workloads")
    options = arguments.parse_args()
    starts = {"Pontoon": lambda stack: pontoon(stack, options.pontoon, options.port, options.servers)}
    if options.baseline:
        starts["baseline"] = lambda stack: pontoon(stack, options.baseline, options.port + 10, options.servers)
    if options.redis:
        starts["Redis"] = lambda stack: redis(stack, options.redis, options.port + 20)
    print(f"Each cell: {' / '.join(starts)}\n")
    print("| workload | µs | as a share of the second | bytes written | per second |\n|" + " --- |" * 5)
    for store, loads in DATA_SETS:
        loads = {name: load for name, load in loads.items() if any(word in name for word in options.only)}
        if not loads:
            continue
        with contextlib.ExitStack() as stack:
            systems = {name: start(stack) for name, start in starts.items()}
            for system in systems.values():
                store(system.port)
            for name, load in loads.items():
                micros, written, rates = zip(*measure(systems, load, options))
                cell = lambda figures, form: " / ".join(format(figure, form) for figure in figures)
                share = cell([micros[0] / other for other in micros[1:2]], ".2f")
                print(f"| {name} | {cell(micros, '.1f')} | {share} | {cell(written, ',.0f')} | {cell(rates, ',.0f')} |", flush=True)


if __name__ == "__main__":
    main()
