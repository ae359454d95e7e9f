#!/usr/bin/env python3
"""Runs three servers and the proxy under load, for `packaging/optimize`: packaging/train.py PROGRAM DIR

Each instrumented process writes its profile to DIR. The compiler optimizes hot code for speed and cold code
for size, so the workloads cover all kinds of commands, roughly as applications use them.

APPEND, SISMEMBER, HINCRBY, GETRANGE and ZCOUNT are left out on purpose, so that you can measure whether
the profile slows down untrained commands.
"""

import contextlib
import hashlib
import itertools
import os
import random
import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

SERVERS, CLIENTS, IN_FLIGHT = 3, 50, 16
# Requests per workload on each of three routes: through the proxy, to the leader, and to a follower.
REQUESTS = 12_000
LONE_REQUESTS = 200
MEMBERS = 100_000
COMPONENT_BYTES = {"FLOAT32": 4, "FLOAT64": 8, "FLOAT16": 2, "BFLOAT16": 2, "INT8": 1, "UINT8": 1}

# Like BullMQ's scripts, these call about ten commands for each job.
SCRIPTS = {
    "add": """
        local id = redis.call('INCR', KEYS[1] .. ':id')
        local options = cmsgpack.unpack(cmsgpack.pack({attempts = 3, delay = 0}))
        if redis.call('EXISTS', KEYS[1] .. ':' .. id) == 1 then return id end
        redis.call('HMSET', KEYS[1] .. ':' .. id, 'name', 'job', 'data', ARGV[1], 'opts', cjson.encode(options))
        redis.call('HMGET', KEYS[1] .. ':meta', 'paused', 'concurrency')
        redis.call('LPUSH', KEYS[1] .. ':wait', id)
        redis.call('ZADD', KEYS[1] .. ':marker', 0, '0')
        redis.call('XADD', KEYS[1] .. ':events', 'MAXLEN', '~', 1000, '*', 'event', 'waiting', 'jobId', id)
        return tostring(id)""",
    "finish": """
        redis.call('ZRANGEBYSCORE', KEYS[1] .. ':delayed', 0, 1000, 'LIMIT', 0, 1000)
        local id = redis.call('RPOPLPUSH', KEYS[1] .. ':wait', KEYS[1] .. ':active')
        if not id then return {0} end
        local job = KEYS[1] .. ':' .. id
        redis.call('SET', job .. ':lock', ARGV[1], 'PX', 30000)
        redis.call('HSET', job, 'processedOn', 1)
        local fields = redis.call('HGETALL', job)
        if redis.call('GET', job .. ':lock') == ARGV[1] then redis.call('DEL', job .. ':lock') end
        redis.call('SREM', KEYS[1] .. ':stalled', id)
        redis.call('LREM', KEYS[1] .. ':active', -1, id)
        redis.call('DEL', job, job .. ':logs')
        redis.call('XADD', KEYS[1] .. ':events', '*', 'event', 'completed', 'jobId', id)
        redis.call('XTRIM', KEYS[1] .. ':events', 'MAXLEN', '~', 1000)
        return {fields, id, redis.call('LLEN', KEYS[1] .. ':wait'), redis.call('ZCARD', KEYS[1] .. ':delayed')}""",
}
ADD, FINISH = (hashlib.sha1(script.encode()).hexdigest() for script in SCRIPTS.values())

# Each workload repeats its commands. {any} is a random number below MEMBERS, {few} one below 1,000, {own} is the
# client's number, and {next} counts the repetitions. Within one repetition, each placeholder keeps its value.
WORKLOADS = [
    ["SET key:{any} {value}"],
    ["GET key:{any}"],
    ["INCR counter:{any}"],
    ["SET lock:{any} {few} NX PX 500", "GET lock:{any}", "SETEX page:{any} 2 {value}", "TTL page:{any}", "DEL lock:{few}"],
    ["MSET a:{any} 1 b:{any} {few}", "MGET a:{any} b:{few} key:{any}", "EXISTS a:{any}", "EXPIRE a:{any} 1", "TYPE b:{any}"],
    ["INCRBY counter:{any} 5", "DECR counter:{few}", "INCRBYFLOAT sum:{few} 0.5", "GETDEL b:{any}", "UNLINK a:{few}"],
    ["HSET user:{any} field:{own} {few}"],
    ["HSET hash field:{any} {few}"],
    ["HGET hash field:{any}", "HGET user:{any} field:{own}", "HGETALL user:{any}", "HMGET user:{any} a b", "HLEN hash"],
    ["HSET cart:{few} {own} 1 b 2", "HEXPIRE cart:{few} 1 FIELDS 1 b", "HEXISTS cart:{few} b", "HDEL cart:{few} {own}"],
    ["LPUSH list job:{any}"],
    ["RPOP list"],
    ["RPUSH log:{own} {any} {few}", "LTRIM log:{own} -200 -1", "LRANGE log:{own} 0 9", "LPOP log:{own}", "LINDEX list {few}"],
    ["LPUSH queue:{own} {value}", "BLMOVE queue:{own} taken:{own} RIGHT LEFT 1", "BRPOP taken:{own} 1"],
    ["SADD set member:{any}", "SADD tags:{few} {own}", "SMEMBERS tags:{few}", "SCARD set", "SREM set member:{few}"],
    ["SADD tags:{few} {any}", "SPOP tags:{few}", "SINTER tags:{few} tags:{own}", "SRANDMEMBER set"],
    ["ZADD board {few}{own} player:{any}"],
    ["ZRANK board player:{any}"],
    ["ZINCRBY board 1.5 player:{any}", "ZSCORE board player:{any}", "ZRANGE board 0 9 REV WITHSCORES", "ZCARD board"],
    ["ZADD due:{own} {next} {any} {few} x", "ZREMRANGEBYSCORE due:{own} 0 10", "ZPOPMIN due:{own}", "ZREM due:{own} x"],
    [
        "XADD stream:{own} {next}-0 job {any}",
        "XREADGROUP GROUP workers me COUNT 1 STREAMS stream:{own} >",
        "XACK stream:{own} workers {next}-0",
    ],
    ["XADD events MAXLEN ~ 10000 * kind {few}", "XREVRANGE events + - COUNT 5", "XREAD COUNT 5 STREAMS events 0"],
    [f"EVALSHA {ADD} 1 jobs:{{own}} {{value}}", f"EVALSHA {FINISH} 1 jobs:{{own}} {{any}}"],
    ["MULTI", "INCR rate:{any}", "PEXPIRE rate:{any} 1000", "HSET user:{any} seen {next}", "EXEC"],
    ["SETBIT bits:{few} {few} 1", "BITCOUNT bits:{few}", "PFADD visitors:{own} {any}", "GEOADD places 13.{any} 52.{few} {few}"],
    [
        'JSON.SET doc:{few} $ {{"user":"u{own}","visits":{next},"log":["{value}"]}}',
        "JSON.NUMINCRBY doc:{few} $.visits 1",
        "JSON.ARRAPPEND doc:{few} $.log {next}",
        "JSON.GET doc:{few} $.log",
    ],
    ["PUBLISH news {value}", "PING", "SCAN 0 COUNT 10", "HSCAN hash 0 COUNT 10"],
]  # fmt: skip
# These run last, because most clusters have no index.
SEARCH_WORKLOADS = [
    ["HSET item:{any} user u{few} time {next} body words,w{few},w{own}", "EXPIRE item:{any} 60"],
    ['JSON.SET state:{few} $ {{"user":"u{own}","time":{next},"log":["{value}"]}}', "JSON.GET state:{few} $.log"],
    [
        "FT.SEARCH items @user:{{u{few}}} SORTBY time DESC",
        "FT.SEARCH items (w{few})(word)(@time>{few}) RETURN 1 body DIALECT 2",
        "FT.SEARCH states @user:{{u{own}}} SORTBY time LIMIT 0 1",
        "FT.AGGREGATE items w{few} GROUPBY 1 @user REDUCE SUM 1 @time",
    ],
]  # fmt: skip

repetitions = itertools.count(1)


class Client:
    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=60)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.replies = self.socket.makefile("rb")

    def send(self, requests):
        encode = lambda words: f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)
        self.socket.sendall("".join(map(encode, requests)).encode())

    def read(self):
        """Returns the next reply. A load that only gets errors would train the wrong code, so an error is fatal."""
        line = self.replies.readline()
        kind, text = line[:1], line[1:-2]
        if kind in (b"", b"-"):
            sys.exit(f"error: training failed: {text.decode() or 'a connection was closed'}")
        if kind == b"$" and text != b"-1":
            return self.replies.read(int(text) + 2)[:-2]
        if kind in b"*~>%":
            return [self.read() for _ in range(int(text) * (2 if kind == b"%" else 1))]
        return text

    def call(self, *words):
        self.send([words])
        return self.read()


def main():
    program, directory = sys.argv[1], Path(sys.argv[2]).resolve()
    os.environ["LLVM_PROFILE_FILE"] = str(directory / "%p.profraw")
    random.seed(1)
    with cluster(program, directory) as (proxy, leader, follower):
        store(Client(leader))
        for port in (proxy, leader, follower):
            run_workloads(port, WORKLOADS)
        # These loads are large enough for flushes and compactions. They also train the load generator.
        run = lambda *words: subprocess.run([program, *words], check=True, stdout=subprocess.DEVNULL, timeout=600)
        for operation in ("put", "get"):
            run("bench", "--servers", f"127.0.0.1:{leader}", "--op", operation, "--load", "--seconds", "3")
        create_indexes(Client(leader))
        run_workloads(proxy, SEARCH_WORKLOADS)
        search_vectors(Client(leader))
        run("backup", "--servers", f"127.0.0.1:{leader}", directory / "backup")
        run("verify", directory / "backup")


@contextlib.contextmanager
def cluster(program, directory):
    """Runs `pontoon up`, and yields the ports of its proxy, the leader and a follower."""
    proxy = free_ports(1 + 3 * SERVERS)
    ports = range(proxy + 1, proxy + 1 + SERVERS)
    command = [program, "up", "--dir", directory / "data", "--port", ports.start, "--peer-port", ports.stop]
    # Disabling restarts exposes crashes, and a small memory limit causes early flushes.
    command += ["--no-restart", "--", "--memory-bytes", "256MiB", "--request-timeout", "30s"]
    up = subprocess.Popen(list(map(str, command)), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    try:
        pids = await_servers(up)
        await_voters(Client(ports[0]))
        leader, follower, *_ = sorted(ports, key=lambda port: b"raft_role:leader" not in Client(port).call("INFO", "raft"))
        yield proxy, leader, follower
        # `pontoon up` would kill a server that needs over ten seconds to stop. It exits once all servers have.
        for pid in pids:
            os.kill(int(pid), signal.SIGTERM)
        up.wait(timeout=300)
    finally:
        up.send_signal(signal.SIGTERM)
        output, _ = up.communicate()
    # Only a process that returns from `main` writes its profile.
    counts = [directory / f"{pid}.profraw" for pid in [up.pid, *pids]]
    if not all(file.exists() and file.stat().st_size > 0 for file in counts):
        sys.exit(f"error: a process wrote no profile: is {program} instrumented?\n{output}")


def await_servers(up):
    """Returns the servers' process ids, once `pontoon up` has printed them."""
    pids, output = [], ""
    for line in up.stdout:
        output += line
        pids += re.findall(r"\bpid (\d+)", line)
        if len(pids) == SERVERS:
            return pids
    sys.exit(f"error: the cluster didn't start:\n{output}")


def await_voters(client):
    for _ in range(600):
        roles = [member[1] for member in client.call("PONTOON", "MEMBERS")]
        # Search appears once the cluster has raised its feature level.
        if roles == [b"voter"] * SERVERS and any(b"search" in module for module in client.call("MODULE", "LIST")):
            return
        time.sleep(0.1)
    sys.exit("error: not all servers have joined the cluster")


def free_ports(count):
    """Returns the start of a range of free ports, below the ephemeral range."""
    for first in range(21_000, 22_000, count):
        with contextlib.suppress(OSError):
            for port in range(first, first + count):
                socket.create_server(("127.0.0.1", port)).close()
            return first
    sys.exit("error: the ports from 21000 to 22000 are in use")


def store(client):
    """Stores large collections, whose trees have several levels, and everything else that the workloads expect."""
    for first in range(0, MEMBERS, 500):
        numbers = [f"{number:012}" for number in range(first, first + 500)]
        client.call("MSET", *(word for number in numbers for word in (f"key:{number}", value())))
        client.call("HSET", "hash", *(word for number in numbers for word in (f"field:{number}", number)))
        client.call("ZADD", "board", *(word for number in numbers for word in (number, f"player:{number}")))
        client.call("RPUSH", "list", *(f"job:{number}" for number in numbers))
    for own in range(CLIENTS):
        client.call("XGROUP", "CREATE", f"stream:{own}", "workers", "$", "MKSTREAM")
    for script in SCRIPTS.values():
        client.call("SCRIPT", "LOAD", script)


def create_indexes(client):
    client.call(*"FT.CREATE items PREFIX 1 item: SKIPINITIALSCAN SCHEMA user TAG time NUMERIC body TEXT".split())
    client.call(*"FT.CREATE states ON JSON PREFIX 1 state: SKIPINITIALSCAN SCHEMA $.user AS user TAG $.time AS time NUMERIC".split())


def search_vectors(client):
    """Runs the distance loop of each type and metric, because the compiler doesn't vectorize cold loops."""
    for (kind, size), metric in itertools.product(COMPONENT_BYTES.items(), ["L2", "IP", "COSINE"]):
        name = f"{kind}:{metric}"
        # Hexadecimal digits are finite numbers in every type.
        vector = lambda: random.randbytes(384 * size).hex()
        field = f"v VECTOR FLAT 6 TYPE {kind} DIM 768 DISTANCE_METRIC {metric}"
        client.call(*f"FT.CREATE {name} PREFIX 1 {name} SKIPINITIALSCAN SCHEMA {field}".split())
        for number in range(200):
            client.call("HSET", f"{name}:{number}", "v", vector())
            client.call("FT.SEARCH", name, "*=>[KNN 10 @v $v]", "NOCONTENT", "PARAMS", "2", "v", vector(), "DIALECT", "2")


def run_workloads(port, workloads):
    clients = [Client(port) for _ in range(CLIENTS)]
    for client in clients[::4]:
        client.call("HELLO", "3")
    subscriber = Client(port)
    subscriber.call("SUBSCRIBE", "news")
    for commands in workloads:
        run_workload(commands, clients, IN_FLIGHT, REQUESTS)
        run_workload(commands, clients[:1], 1, LONE_REQUESTS)


def run_workload(commands, clients, in_flight, requests):
    count = max(in_flight // len(commands), 1)
    for _ in range(requests // (len(clients) * count * len(commands))):
        for own, client in enumerate(clients):
            client.send([words for _ in range(count) for words in repetition(commands, own)])
        for client in clients:
            for _ in range(count * len(commands)):
                client.read()


def repetition(commands, own):
    numbers = {"any": f"{random.randrange(MEMBERS):012}", "few": random.randrange(1000), "next": next(repetitions)}
    return [command.format(own=own, value=value(), **numbers).split() for command in commands]


def value():
    return random.randbytes(random.choice([8, 32, 128, 128])).hex()


if __name__ == "__main__":
    main()
