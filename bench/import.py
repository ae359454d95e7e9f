#!/usr/bin/env python3
"""Moves 1 GB with keys of all types into three servers: with `pontoon import`, and with `redis-cli --pipe`.

One set has five million members. As in an append-only file, a plain command adds up to 64 elements. After the import,
the script also measures `pontoon compare` and `pontoon export`. It needs redis-server and redis-cli.

    cargo build --profile dist && bench/import.py
"""

import os
import random
import subprocess
import tempfile
import time

from support import Connection, argument_parser, eventually, pontoon_cluster, running

ELEMENTS_PER_COMMAND = 64


def text(length):
    return random.randbytes(length // 2).hex().encode()


def collection(command, key, count, element):
    for first in range(0, count, ELEMENTS_PER_COMMAND):
        numbers = range(first, min(count, first + ELEMENTS_PER_COMMAND))
        yield [command, key, *(word for number in numbers for word in element(number))]


def commands(scale):
    def keys(name, count):
        return (b"%s:%d" % (name, number) for number in range(max(1, int(count * scale))))

    yield from ([b"SET", key, text(100)] for key in keys(b"string", 1_500_000))
    yield from ([b"SET", key, text(100), b"EXAT", b"33177117420"] for key in keys(b"session", 500_000))
    yield from ([b"SET", key, text(10_000)] for key in keys(b"page", 20_000))
    for key in keys(b"hash", 100_000):
        yield from collection(b"HSET", key, 20, lambda number: [b"field%d" % number, text(90)])
    for key in keys(b"list", 20_000):
        yield from collection(b"RPUSH", key, 100, lambda _: [text(70)])
    for key in keys(b"set", 20_000):
        yield from collection(b"SADD", key, 100, lambda _: [text(24)])
    for key in keys(b"sorted", 20_000):
        yield from collection(b"ZADD", key, 100, lambda _: [b"%d" % random.randrange(10**6), text(20)])
    for key in keys(b"stream", 1_000):
        yield from ([b"XADD", key, b"%d-1" % number, b"event", text(100)] for number in range(1, 501))
    yield from collection(b"SADD", b"huge", int(5_000_000 * scale), lambda _: [text(20)])


def write_commands(path, scale):
    """Returns the number of bytes in keys and values."""
    size = 0
    with open(path, "wb") as file:
        for words in commands(scale):
            file.write(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words))
            size += sum(map(len, words[1:]))
    return size


def measure(title, *command, stdin=None):
    """Prints a row of the table, and returns the seconds."""
    started = time.monotonic()
    process = subprocess.Popen([*map(str, command)], stdin=stdin, stdout=subprocess.DEVNULL)
    _, status, usage = os.wait4(process.pid, 0)
    seconds = time.monotonic() - started
    assert status == 0, f"{command} has failed"
    print(f"| {title} | {seconds:.1f} s | {usage.ru_maxrss / 1024:.0f} MiB |", flush=True)
    return seconds


def pipe(title, port, path):
    with open(path, "rb") as file:
        return measure(title, "redis-cli", "-p", port, "--pipe", "--pipe-timeout", 0, stdin=file)


def main():
    arguments = argument_parser(__doc__, 17951)
    arguments.add_argument("--scale", type=float, default=1, help="share of the 1 GB")
    options = arguments.parse_args()
    random.seed(1)
    port = options.port + 10
    servers = ["--servers", ",".join(f"127.0.0.1:{options.port + number}" for number in range(3))]
    # A long pipeline must wait instead of failing.
    flags = ["--request-timeout", "5m"]
    with tempfile.TemporaryDirectory() as folder:
        plain = f"{folder}/commands"
        print(f"{write_commands(plain, options.scale) / 1e6:,.0f} MB\n\n| | time | the tool's memory |\n| --- | --- | --- |")
        with running(["redis-server", "--port", port, "--save", "", "--dir", folder]):
            eventually(lambda: Connection(port).call("PING"))
            pipe("`redis-cli --pipe` into Redis", port, plain)
            Connection(port).call("SAVE")
            with pontoon_cluster(options, *flags):
                imported = measure("`pontoon import`", options.pontoon, "import", f"{folder}/dump.rdb", *servers)
                measure("`pontoon compare`", options.pontoon, "compare", f"redis://127.0.0.1:{port}", *servers)
                measure("`pontoon export`", options.pontoon, "export", f"{folder}/dump.rdb", "--for", "redis-7.0", *servers)
        os.remove(f"{folder}/dump.rdb")
        with pontoon_cluster(options, *flags):
            ports = range(options.port, options.port + 3)
            leader = next(port for port in ports if b"raft_role:leader" in Connection(port).call("INFO", "raft"))
            piped = pipe("`redis-cli --pipe` into Pontoon's leader", leader, plain)
    print(f"\nThe import is {piped / imported:.1f} times as fast as plain commands.")


if __name__ == "__main__":
    main()
