"""Counts the cross-zone round trips per request, through the proxy and in etcd. Needs root.

The clients and the proxy are in server 1's zone. Leadership starts there, and then moves to server 2.
The run fails if a median exceeds its row's limit in either place.
"""

import collections
import contextlib
import functools
import itertools
import queue
import socket
import statistics
import time

import etcd
from cluster import Connection, encode, install, progress, wait_for
from faults import APPLICATION, HOSTS, ClusterOnMachines, Network, in_background
from isolation import isolated
from pages import Missed, markdown, medians

PORT, ETCD_PORT, HOME = 7001, 2379, 1
LEADERS = {"near": HOME, "far": 2}
# One round trip, and a quarter for the servers' work.
ONE_TRIP = 1.25
SAMPLES = 11
CONSUMERS, MESSAGES, MESSAGE_PAUSE_SECONDS = 100, 300, 0.01

now = time.monotonic


def timed(function, *arguments):
    began = now()
    function(*arguments)
    return now() - began


def send(connection, lines):
    connection.socket.sendall(b"".join(encode(line.split()) for line in lines))


def exchange(connection, lines):
    send(connection, lines)
    return [connection.read() for _ in lines]


def pipeline(*lines):
    """Times a pipeline on new connections, so that adaptive limits start from their initial values."""

    def samples():
        for _ in range(SAMPLES):
            connection = Connection(PORT)
            connection.call("PING")
            yield timed(exchange, connection, lines)

    return samples


def new_connection():
    def read():
        connection = Connection(PORT)
        for line in "AUTH anna sesame", "SELECT 1", "GET key":
            exchange(connection, [line])

    return (timed(read) for _ in range(SAMPLES))


def full_list():
    Connection(PORT).call("LPUSH", "full", *range(SAMPLES))
    return pipeline("BRPOP full 0")()


def await_waiters(count):
    wait_for("the waiters", lambda: b"blocked_clients:%d\r" % count in Connection(PORT, HOSTS[HOME]).call("INFO", "clients"))


def waiter():
    producer, worker = Connection(PORT), Connection(PORT)
    for _ in range(SAMPLES):
        send(worker, ["BRPOP jobs 0"])
        await_waiters(1)
        send(producer, ["LPUSH jobs job"])
        yield timed(worker.read)
        producer.read()


def group():
    producer, delays = Connection(PORT), queue.SimpleQueue()
    producer.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    exchange(producer, ["DEL stream", "XGROUP CREATE stream group $ MKSTREAM"])

    def consume(name, connection):
        with contextlib.suppress(OSError):
            while True:
                [[_, [[entry, [_, sent]]]]] = connection.call(*f"XREADGROUP GROUP group {name} COUNT 1 BLOCK 0 STREAMS stream >".split())
                delays.put(now() - float(sent))
                connection.call("XACK", "stream", "group", entry)

    consumers = [Connection(PORT) for _ in range(CONSUMERS)]
    for consumer in enumerate(consumers):
        in_background(consume, *consumer)
    await_waiters(CONSUMERS)
    for _ in range(MESSAGES):
        send(producer, [f"XADD stream * sent {now()}"])
        time.sleep(MESSAGE_PAUSE_SECONDS)
    yield from (delays.get(timeout=60) for _ in range(MESSAGES))
    await_waiters(CONSUMERS)
    for consumer in consumers:
        consumer.socket.shutdown(socket.SHUT_RDWR)
    await_waiters(0)


# Each row has a function that yields latencies in seconds, and its limit in round trips.
ROWS = {
    "`GET`": (pipeline("GET key"), ONE_TRIP),
    "a new connection, `AUTH`, `SELECT`, `GET`": (new_connection, ONE_TRIP),
    "`SET`": (pipeline("SET key value"), ONE_TRIP),
    "10 x (`GET`, `SET`)": (pipeline(*["GET key", "SET key value"] * 10), ONE_TRIP),
    "5 x (`SET`, `GET`, `SET`, `ZRANGE`)": (pipeline(*["SET key 1", "GET key", "SET key 2", "ZRANGE board 0 9"] * 5), ONE_TRIP),
    "10 x (`HGETALL`, `EXPIRE`)": (pipeline(*["HGETALL user", "EXPIRE user 3600"] * 10), ONE_TRIP),
    "1,000 x `SET`": (pipeline(*(f"SET key:{number} value" for number in range(1000))), 2),
    "`BRPOP` on a list with elements": (full_list, ONE_TRIP),
    "from `LPUSH` to a waiting `BRPOP`": (waiter, ONE_TRIP),
    "from `XADD` to one of 100 busy consumers": (group, ONE_TRIP),
}
# Keys and values are in Base64.
ETCD_ROWS = {"`GET`": ("kv/range", {"key": "a2V5"}), "`SET`": ("kv/put", {"key": "a2V5", "value": "dmFsdWU="})}


def separate(network, seconds):
    """Sets the one-way delay between all zones."""
    for link in itertools.combinations(HOSTS, 2):
        if link != (APPLICATION, HOME):
            network.delay(*link, seconds)


def is_at_home(cluster):
    """Returns whether the proxy is using the server in its own zone."""
    return f'member="{HOME}"' in "".join(cluster.proxy_samples("route{"))


def measure_pontoon(network, program):
    """Yields the row, the place and the median seconds of each cell."""
    with ClusterOnMachines(network, program, PORT) as cluster:
        cluster.bootstrap()
        cluster.start_proxy()
        wait_for("the proxy to use its zone", lambda: is_at_home(cluster))
        exchange(Connection(PORT), ["ACL SETUSER anna on >sesame ~* +@all", "HSET user name anna", "ZADD board 1 anna"])
        for place, leader in LEADERS.items():
            if cluster.leader() != leader:
                cluster.run("transfer-leader", leader)
            for title, (samples, _) in ROWS.items():
                progress(f"  {place}: {title}")
                yield title, place, statistics.median(samples())
            assert cluster.leader() == leader, "the leader has changed"


def measure_etcd(network):
    """Like `measure_pontoon`. The client uses the JSON gateway of the member in its zone."""
    with etcd.members_on(network, ETCD_PORT):
        for place, leader in LEADERS.items():
            etcd.move_leader(ETCD_PORT, leader)
            for title, request in ETCD_ROWS.items():
                yield title, place, statistics.median(timed(etcd.post, HOSTS[HOME], ETCD_PORT, *request) for _ in range(SAMPLES))


def trial(options, measure):
    """Returns the row, the place and the round trips of each cell that `measure` yields."""
    network, delay = Network(), options.delay_ms / 1000
    separate(network, delay)
    return [(title, place, seconds / (2 * delay)) for title, place, seconds in measure(network)]


def table(options):
    install("network", "deployment")
    systems = {name: functools.partial(measure_pontoon, program=program) for name, program in options.builds.items()} | {"etcd": measure_etcd}
    runs = collections.defaultdict(list)
    for _, (name, measure) in itertools.product(range(options.runs), systems.items()):
        # Keep the data in memory, because fsync time would distort the round-trip count.
        for title, place, trips in isolated(lambda: trial(options, measure), 600, in_memory=True):
            runs[title, name, place].append(trips)
    trips = {cell: statistics.median(some) for cell, some in runs.items()}
    columns = {(name, place): place if name == "Pontoon" else f"{name}, {place}" for name in systems for place in LEADERS}
    text = lambda *cell: f"{trips[cell]:.2f}" if cell in trips else "-"
    rows = [{"round trips": title, **{heading: text(title, *column) for column, heading in columns.items()}} for title in ROWS]
    result = f"{markdown(rows)}\n\n{medians(options.runs)}"
    if not options.short and any(trips[title, "Pontoon", place] > limit for title, (_, limit) in ROWS.items() for place in LEADERS):
        raise Missed(result)
    return result
