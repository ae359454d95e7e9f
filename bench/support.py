"""Servers, connections and options of the other scripts here."""

import argparse
import contextlib
import csv
import os
import shutil
import signal
import socket
import statistics
import subprocess
import tempfile
import time


class Connection:
    def __init__(self, port, host="127.0.0.1"):
        self.socket = socket.create_connection((host, port), 60)
        self.replies = self.socket.makefile("rb")

    def call(self, *words):
        words = [str(word).encode() for word in words]
        self.socket.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words))
        return self.read()

    def read(self):
        line = self.replies.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionError("closed")
        if line[:1] == b"$":
            return None if line[1:2] == b"-" else self.replies.read(int(line[1:]) + 2)[:-2]
        if line[:1] == b"*":
            return [self.read() for _ in range(int(line[1:]))]
        if line[:1] == b"-":
            raise ConnectionError(line.decode().strip())
        return line[1:-2]


def eventually(attempt):
    while True:
        try:
            return attempt()
        except OSError:
            time.sleep(0.05)


def info(port, *sections, host="127.0.0.1"):
    """Returns the fields of a server's `INFO`."""
    text = Connection(port, host).call("INFO", *sections).decode()
    return dict(line.split(":", 1) for line in text.split("\r\n") if ":" in line)


class Cluster:
    """Servers that come and go, with these flags. Server N has the port `port` + N."""

    def __init__(self, binary, port, *flags):
        self.binary, self.port, self.flags, self.processes = binary, port, flags, {}

    def __enter__(self):
        signal.signal(signal.SIGTERM, lambda *_: exit(1))
        self.folder = tempfile.mkdtemp()
        return self

    def __exit__(self, *_):
        for server in list(self.processes):
            self.stop(server, signal.SIGKILL)
        shutil.rmtree(self.folder)

    def start(self, server, *options, **process_options):
        port = self.port + server
        command = [self.binary, "serve", "--data", f"{self.folder}/{server}", "--listen", f"127.0.0.1:{port}"]
        command += ["--peer-listen", f"127.0.0.1:{port + 1000}", *self.flags, *options]
        log = open(f"{self.folder}/{server}.log", "a")
        self.processes[server] = subprocess.Popen(command, stderr=log, **process_options)

    def join(self, server):
        others = ",".join(f"127.0.0.1:{self.port + other + 1000}" for other in self.processes if other != server)
        self.start(server, "--join", others)

    def stop(self, server, how):
        process = self.processes.pop(server)
        process.send_signal(how)
        process.wait()

    def ports(self):
        return [self.port + server for server in self.processes]

    def info(self, server):
        return eventually(lambda: info(self.port + server, "raft"))

    def leader(self):
        while True:
            for server in list(self.processes):
                if self.info(server)["raft_role"] == "leader":
                    return server
            time.sleep(0.05)

    def await_voters(self, gone=b""):
        """Waits until all running servers vote, and the one with the id `gone` isn't a member any more."""
        first = next(iter(self.processes))
        while True:
            members = eventually(lambda: Connection(self.port + first).call("PONTOON", "MEMBERS"))
            ids, roles = [member[0] for member in members], [member[1] for member in members]
            if roles == [b"voter"] * len(self.processes) and gone not in ids:
                return
            time.sleep(0.05)

    def run(self, *command):
        servers = ",".join(f"127.0.0.1:{port}" for port in self.ports())
        subprocess.run([self.binary, *command, "--servers", servers, "--timeout", "10m"], check=True, stdout=subprocess.DEVNULL)


def argument_parser(documentation, port=None):
    """Returns a parser for the path of the program, and the first port of its servers if they are on loopback."""
    parser = argparse.ArgumentParser(description=documentation.split("\n\n")[0])
    parser.add_argument("--pontoon", default="target/dist/pontoon")
    if port:
        parser.add_argument("--port", type=int, default=port)
    return parser


@contextlib.contextmanager
def running(command, **options):
    """Runs a program until the end of the `with` block."""
    with subprocess.Popen([*map(str, command)], stdout=subprocess.DEVNULL, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


@contextlib.contextmanager
def pontoon_cluster(options, *flags, env=None):
    """Runs three servers with these flags, on `options.port` and the next two ports. Yields their folder."""
    with tempfile.TemporaryDirectory() as folder:
        with running([options.pontoon, "up", "--dir", folder, "--port", options.port, "--", *flags], env=env):
            servers = ",".join(f"127.0.0.1:{options.port + number}" for number in range(3))
            subprocess.run([options.pontoon, "wait", "--timeout", "1m", "--servers", servers], check=True, capture_output=True)
            yield folder


@contextlib.contextmanager
def both_systems(options):
    """Runs three Pontoon servers, and one redis-server that fsyncs each write. Yields a port of each system."""
    port = options.port + 10
    redis = ["redis-server", "--port", port, "--save", "", "--appendonly", "yes", "--appendfsync", "always"]
    with tempfile.TemporaryDirectory() as folder, running([*redis, "--dir", folder]), pontoon_cluster(options):
        eventually(lambda: Connection(port).call("PING"))
        yield {"Pontoon": options.port, "Redis": port}


def redis_benchmark(port, words, requests, keys=100_000, in_flight=16):
    """Returns the requests per second by test, with 50 clients and `in_flight` requests in flight each.

    `words` is a command, or options. Without a command, redis-benchmark runs its own tests.
    """
    options = ["-p", port, "-c", 50, "-P", in_flight, "-r", keys, "-n", requests, "--csv"]
    output = subprocess.check_output(["redis-benchmark", *map(str, options), *words], text=True)
    return {test[0]: float(test[1]) for test in list(csv.reader(output.splitlines()))[1:]}


def compare(systems, rounds, measure):
    """Prints a table of medians, from rounds in which the systems take turns.

    `measure` gets a value of `systems`, and returns figures by name. Returns all figures, by name and system.
    """
    results = {}
    for _ in range(rounds):
        for title, system in systems.items():
            for name, figure in measure(system).items():
                results.setdefault(name, {}).setdefault(title, []).append(figure)
    print(f"| | {' | '.join(systems)} |\n| --- |{' --- |' * len(systems)}")
    for name, row in results.items():
        print(f"| {name} | {' | '.join(f'{statistics.median(figures):,.0f}' for figures in row.values())} |")
    return results


def store_megabytes(port, megabytes):
    """Stores values of 100 kB."""
    connection = eventually(lambda: Connection(port))
    for number in range(megabytes * 10):
        connection.call("SET", f"preload-{number}", os.urandom(50_000).hex())


def store_leaderboard(port, members):
    """Fills the sorted set `board`. Its members match `player:__rand_int__` of redis-benchmark."""
    connection = Connection(port)
    for first in range(0, members, 1000):
        pairs = ((number, f"player:{number:012}") for number in range(first, min(first + 1000, members)))
        connection.call("ZADD", "board", *(word for pair in pairs for word in pair))
