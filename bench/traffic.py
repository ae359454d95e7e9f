"""A load generator for large data sets. Each key has its own value, and replies are compared with it."""

import collections
import dataclasses
import functools
import itertools
import math
import random
import select
import socket
import time

from cluster import encode

# As in RocksDB's db_bench, random bytes come twice in a row, so that values compress to about half.
PIECE_BYTES = 50
POOL_BYTES = 64 << 20
LARGE_BYTES_MIN, LARGE_BYTES_MAX = 16_000, 1_000_000
LARGE_BYTES_MEAN = (LARGE_BYTES_MAX - LARGE_BYTES_MIN) / math.log(LARGE_BYTES_MAX / LARGE_BYTES_MIN)
# A prime that scatters numbers.
STRIDE = 2_654_435_761
ITEMS_PER_REQUEST = 50
SILENCE_SECONDS_MAX = 120
OK = b"+OK\r\n"


@functools.cache
def pool():
    generator = random.Random(1)
    return b"".join(generator.randbytes(PIECE_BYTES) * 2 for _ in range((POOL_BYTES + LARGE_BYTES_MAX) // (2 * PIECE_BYTES) + 1))


def value(number, length=1000):
    start = number * STRIDE % POOL_BYTES
    return pool()[start : start + length]


def large_value(number):
    """Returns 16 KB to 1 MB. The logarithms of the lengths are spread evenly."""
    return value(number, int(LARGE_BYTES_MIN * (LARGE_BYTES_MAX / LARGE_BYTES_MIN) ** (number * STRIDE % 1000 / 1000)))


def string(text):
    return b"$%d\r\n%s\r\n" % (len(text), text)


def scattered(count):
    """Yields each number below `count` once, in no order."""
    return (number * STRIDE % count for number in range(count))


def uniform(count):
    while True:
        yield int(random.random() * count)


def zipf(count):
    """Yields numbers below `count`. The Nth most frequent one has about 1/N of the first one's share."""
    while True:
        yield int(count ** random.random()) * STRIDE % count


def batches(numbers, size=ITEMS_PER_REQUEST):
    numbers = iter(numbers)
    return iter(lambda: list(itertools.islice(numbers, size)), [])


def bulk(command, item, numbers, size=ITEMS_PER_REQUEST):
    """Yields requests in which the words of many items follow a command."""
    return ((encode([*command, *(word for number in some for word in item(number))]), None) for some in batches(numbers, size))


def transactions(command, numbers, reply):
    """Yields transactions of many commands, which all have this reply, or one of this length."""
    for some in batches(numbers):
        start = OK + b"+QUEUED\r\n" * len(some) + b"*%d\r\n" % len(some)
        expected = (len(start) if isinstance(reply, int) else start) + reply * len(some)
        yield b"".join(map(encode, [["MULTI"], *map(command, some), ["EXEC"]])), expected


def get(number, value_of=value, prefix=b"key"):
    return b"*2\r\n$3\r\nGET\r\n" + string(b"%s:%012d" % (prefix, number)), string(value_of(number))


def put(number, value_of=value, prefix=b"key"):
    return encode([b"SET", b"%s:%012d" % (prefix, number), value_of(number)]), OK


def half_writes(numbers, *arguments):
    return (random.choice((get, put))(number, *arguments) for number in numbers)


@dataclasses.dataclass
class Report:
    seconds: float = 0
    latencies: list = dataclasses.field(default_factory=list)
    longest_round_trip: float = 0
    errors: collections.Counter = dataclasses.field(default_factory=collections.Counter)

    def latency_ms(self, quantile):
        self.latencies.sort()
        return 1000 * self.latencies[round(quantile * (len(self.latencies) - 1))]


class Client:
    """A connection with at most one request in flight."""

    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def send(self, request, expected, due):
        self.expected, self.due, self.sent, self.reply = expected, due, time.monotonic(), b""
        self.socket.sendall(request)

    def receive(self):
        """Returns whether the reply is complete. Fails if it's neither the expected one nor an error."""
        part = self.socket.recv(1 << 16)
        assert part, "the server has closed a connection"
        self.reply += part
        if self.expected is None or self.reply.startswith(b"-"):
            return self.reply.endswith(b"\r\n")
        if isinstance(self.expected, int):
            assert len(self.reply) <= self.expected, f"a reply is too long: {self.reply[-200:]}"
            return len(self.reply) == self.expected
        assert self.expected.startswith(self.reply), f"a reply is wrong: {self.reply[-200:]}"
        return len(self.reply) == len(self.expected)


def drive(port, requests, clients, seconds=math.inf, rate=None, report=None):
    """Sends requests until they or the seconds end, and returns the report.

    A request is its bytes and its reply: the exact bytes, their number, or `None` for any one line.
    At a fixed rate, latency counts from the time when a request was due.
    """
    report, idle = report or Report(), [Client(port) for _ in range(clients)]
    by_file = {client.socket.fileno(): client for client in idle}
    with select.epoll() as poller:
        for file in by_file:
            poller.register(file, select.EPOLLIN)
        request, sent = next(requests), 0
        started = time.monotonic()
        while request or len(idle) < clients:
            timeout = None
            while request and idle and timeout is None:
                now = time.monotonic()
                due = started + sent / rate if rate else now
                if due >= started + seconds:
                    request = None
                elif due > now:
                    timeout = due - now
                else:
                    idle.pop().send(*request, due)
                    request, sent = next(requests, None), sent + 1
            if request or len(idle) < clients:
                events = poller.poll(timeout or SILENCE_SECONDS_MAX)
                assert events or timeout, "a reply is missing or too short"
                for client in (by_file[file] for file, _ in events):
                    if client.receive():
                        now = time.monotonic()
                        report.latencies.append(now - client.due)
                        report.longest_round_trip = max(report.longest_round_trip, now - client.sent)
                        if client.reply.startswith(b"-"):
                            report.errors[client.reply.split()[0].decode()] += 1
                        idle.append(client)
    report.seconds = time.monotonic() - started
    for client in idle:
        client.socket.close()
    return report
