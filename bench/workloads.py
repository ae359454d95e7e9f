"""Benchmark workloads. Each one defines the requests, data and clients for one table row."""

import dataclasses
import hashlib
import itertools
import os
import random
from collections.abc import Callable
from subprocess import PIPE, Popen

from cluster import ROOT, TOOLS, Connection, encode

MILLION = 1_000_000
# 256 bytes. The random numbers make each value unique, and compressible to about half.
VALUE = "data" + "#" * 21
SHORT_VALUE = os.urandom(16).hex()
ITEMS_PER_COMMAND = 1_000
STORING_IN_FLIGHT = 16

RELEASE = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0"
TOKEN_BUCKET = """
local bucket = redis.call('HMGET', KEYS[1], 'tokens', 'time')
local now = tonumber(redis.call('TIME')[1])
local tokens = math.min(100, (tonumber(bucket[1]) or 100) + now - (tonumber(bucket[2]) or now))
if tokens < 1 then return 0 end
redis.call('HSET', KEYS[1], 'tokens', tokens - 1, 'time', now)
return 1"""


@dataclasses.dataclass
class Sample:
    """The outcome of a run that lasts a given time."""

    operations: float
    seconds: float
    p50_ms: float | None = None
    p99_ms: float | None = None

    @classmethod
    def of(cls, latencies, seconds):
        """Summarizes the latency of each operation, given in seconds."""
        ordered = sorted(latencies)
        return cls(len(ordered), seconds, *(1000 * ordered[len(ordered) * percent // 100] for percent in (50, 99)))


@dataclasses.dataclass
class Target:
    """The port to send load to, and the processes whose usage is measured."""

    port: int
    pids: list = ()
    host: str = "127.0.0.1"
    bullmq: Popen | None = None
    # The words that start generator.c on another machine.
    launcher: list = ()

    def connect(self):
        return Connection(self.port, self.host)

    def open(self, workload):
        """Connects the clients of a workload whose load is from loads.py."""
        return workload.load(self, workload)


def bullmq(target, workload, operations):
    if not target.bullmq:
        environment = {**os.environ, "NODE_PATH": f"{TOOLS}/node-applications/node_modules"}
        command = ["node", ROOT / "bench/bullmq.js", str(target.port), str(workload.clients)]
        target.bullmq = Popen(command, stdin=PIPE, stdout=PIPE, text=True, env=environment)
    print(operations, file=target.bullmq.stdin, flush=True)
    return float(target.bullmq.stdout.readline())


def items(command, item):
    """Returns a data set that repeats `item` after `command`, with each number below `keys`."""

    def commands(keys):
        for first in range(0, keys, ITEMS_PER_COMMAND):
            numbers = range(first, min(first + ITEMS_PER_COMMAND, keys))
            yield " ".join([command, *(item.replace("#", f"{number:012}") for number in numbers)]).split()

    return commands


def random_value():
    return VALUE.replace("#", "%012d") % tuple(random.choices(range(Workload.keys), k=VALUE.count("#")))


def strings(keys):
    return ([random_value() if word == "value" else word for word in words] for words in items("MSET", "key:# value")(keys))


def scripts(_keys):
    return (["SCRIPT", "LOAD", script] for script in (RELEASE, TOKEN_BUCKET))


def evalsha(script):
    return f"EVALSHA {hashlib.sha1(script.encode()).hexdigest()}"


@dataclasses.dataclass(frozen=True)
class Workload:
    """In `requests`, a semicolon separates the lines, and each # is a random number below `keys`.

    For generator.c, a vertical bar separates round trips, and `worker` has the requests that finish a job.
    """

    title: str
    requests: str
    data: Callable = lambda _keys: ()
    keys: int = 100_000
    clients: int = 50
    in_flight: int = 16
    load: Callable | None = None
    database: int = 0
    worker: str = ""

    @property
    def lines(self):
        return self.requests.replace("#", "__rand_int__").split("; ")

    def scaled(self, scale):
        return dataclasses.replace(self, keys=int(self.keys * scale))

    def shaped(self, clients, in_flight):
        title = f"{self.title}, {clients} x {in_flight}"
        return dataclasses.replace(self, title=title, clients=clients, in_flight=in_flight)


GET = Workload("`GET`", "GET key:#", strings)
SET = Workload("`SET`", f"SET key:# {VALUE}", strings)
JOB = Workload("BullMQ job", "", in_flight=1)
TRANSACTION = "MULTI; INCR orders; SET last v; LPUSH recent v; LTRIM recent 0 99; GET orders; EXEC"


def store(targets, workloads):
    """Loads the workloads' data into all targets concurrently."""
    connections = [target.connect() for target in targets]
    for data, keys in dict.fromkeys((workload.data, workload.keys) for workload in workloads):
        commands = iter(data(keys))
        while batch := [encode(words) for words in itertools.islice(commands, STORING_IN_FLIGHT)]:
            for connection in connections:
                connection.socket.sendall(b"".join(batch))
            for connection in connections:
                for _ in batch:
                    connection.read()
