"""Runs a misbehaving client against the proxy's port, and then against the leader's, next to a well-behaved bystander.

The test fails if the bystander gets an error or loses a write or a job. In the long form, it must also never wait over a second.
"""

import concurrent.futures
import contextlib
import select
import socket
import ssl
import subprocess
import threading
import time

import pytest

from cluster import PATIENT, Connection, encode, eventually, run, wait_for
from connection_group import ConnectionGroup
from harness import TIMING_SENSITIVE, both_forms

PASSWORD = "example-password"
PAUSE_SECONDS_MAX = 1
CONNECTIONS_MAX = 200
PROXY_PROTOCOL = 5
# The replies overflow the per-client buffers of the server, the proxy and their sockets.
LARGE_READS = [["GET", "rogue:page"]] * 60
WRITE = ["INCR", "rogue:count"]


class Bystander:
    """An application with a long-lived connection, short-lived ones, and a session."""

    def __init__(self, port):
        self.port, self.lasting = port, Connection(port, password=PASSWORD)
        self.session = self.lasting.call("SESSION", "OPEN")
        self.lasting.call("DEL", "count")
        self.rounds, self.longest = 0, 0

    def timed(self, work, *arguments, **options):
        began = time.monotonic()
        result = work(*arguments, **options)
        self.longest = max(self.longest, time.monotonic() - began)
        return result

    def round(self):
        self.rounds += 1
        job = b"%d" % self.rounds
        fresh = self.timed(Connection, self.port, password=PASSWORD)
        assert self.timed(fresh.call, "LPUSH", "jobs", job) == b"1"
        assert self.timed(self.lasting.call, "BRPOP", "jobs", 0) == [b"jobs", job]
        assert self.timed(self.lasting.call, "ONCE", self.session, job, job, "INCR", "count") == job
        assert self.timed(fresh.call, "GET", "count") == job


class Rogue(contextlib.ExitStack):
    """One round of misbehavior. Its connections stay open until the end of the `with` block."""

    def __init__(self, bystander, is_proxy):
        super().__init__()
        self.bystander, self.is_proxy = bystander, is_proxy

    def connect(self, logs_in=True):
        connection = Connection(self.bystander.port)
        self.enter_context(connection.socket)
        self.enter_context(connection.replies)
        if logs_in:
            connection.call("AUTH", "rogue", "rogue-password")
        return connection

    def send(self, requests, logs_in=True, half_closes_after=None):
        """Sends as much as a new connection accepts, without reading any replies."""
        own = self.connect(logs_in).socket
        own.settimeout(0.3)
        with contextlib.suppress(OSError):
            own.sendall(b"".join(map(encode, requests)))
            if half_closes_after:
                time.sleep(half_closes_after)
                own.shutdown(socket.SHUT_WR)

    def stops_reading(self):
        self.send([WRITE, *LARGE_READS, WRITE])

    def half_closes(self):
        self.send(LARGE_READS, half_closes_after=0.3)
        self.send([*LARGE_READS, WRITE], half_closes_after=0.3)
        self.send([["BRPOP", "rogue:jobs", 0], WRITE], half_closes_after=0.05)

    def floods(self):
        self.send([WRITE, ["GET", "rogue:count"]] * 10_000, half_closes_after=0.05)
        self.send([["SESSION", "OPEN"]] * 1000)

    def fails_to_log_in(self):
        for _ in range(CONNECTIONS_MAX + 10):
            self.connect(logs_in=False)
            # Each unauthenticated connection evicts the oldest, so a faster flood would abort real logins.
            time.sleep(0.002)
        self.send([["AUTH", "wrong"], WRITE], logs_in=False, half_closes_after=0.05)
        self.send([["SET", "rogue:page", bytes(8 << 20)]], logs_in=False)
        self.send([WRITE] * 5000, logs_in=False, half_closes_after=0.05)

    def uses_other_sessions(self):
        own, session, last = self.connect(), self.bystander.session, self.bystander.rounds
        requests = [["ONCE", session, seq, seq, *WRITE] for seq in (last, last + 1, last + 100)]
        requests += [["SESSION", "KEEPALIVE", session], ["SESSION", "CLOSE", session]]
        if not self.is_proxy:
            own.call("PROXY", "BEGIN", PROXY_PROTOCOL, own.call("PONTOON", "ID")[0], 0, 2**52, "guess")
            requests += [["PROXY", "WRITE", session, last, 1], ["PROXY", "REQUEUE", "guess", session, last + 1]]
        for request in requests:
            # A link gets its refusals as notices, which `Connection` can't parse.
            own.socket.sendall(encode(request) + encode(["PING"]))
            reply = b""
            while not reply.endswith(b"+PONG\r\n"):
                assert (line := own.replies.readline()), f"{request} closes the connection"
                reply += line
            assert b"SESSIONEXPIRED" in reply, f"{request} gets {reply}"


MISBEHAVIORS = [Rogue.stops_reading, Rogue.half_closes, Rogue.floods, Rogue.fails_to_log_in, Rogue.uses_other_sessions]


def observe(port, is_proxy, misbehave, is_short):
    """Returns a bystander that has worked during and after each round of a misbehavior."""
    bystander = Bystander(port)
    with concurrent.futures.ThreadPoolExecutor() as threads:
        for _ in range(1 if is_short else 5):
            bystander.round()
            with Rogue(bystander, is_proxy) as rogue:
                running, until = threads.submit(misbehave, rogue), time.monotonic() + (0.3 if is_short else 2)
                # On a busy machine, the flood could evict the bystander while it's logging in.
                if is_short and misbehave is Rogue.fails_to_log_in:
                    running.result()
                while not running.done() or time.monotonic() < until:
                    bystander.round()
                    time.sleep(0.02)
                running.result()
                bystander.round()
    bystander.round()
    return bystander


@both_forms(short=TIMING_SENSITIVE)
def test_misbehaving(new_cluster, short):
    flags = ["--connections-max", CONNECTIONS_MAX, *(PATIENT if short else [])]
    cluster = new_cluster("--sessions-max", 800, *flags, password=PASSWORD)
    cluster.environment["PONTOON_SECRET"] = "fedcba9876543210"
    cluster.bootstrap()
    cluster.start_proxy(*flags)
    cluster.call(1, "ACL", "SETUSER", "rogue", "on", ">rogue-password", "~rogue:*", "+@all", "-@admin")
    cluster.call(1, "SET", "rogue:page", bytes(1 << 20))
    cluster.run("wait")
    for name, port in ("proxy", cluster.port), ("leader", cluster.port + cluster.leader()):
        for misbehave in MISBEHAVIORS:
            bystander = observe(port, name == "proxy", misbehave, short)
            assert short or bystander.longest <= PAUSE_SECONDS_MAX, f"{misbehave.__name__} at the {name}"


class Writers:
    """Bystanders that share the uploaders' user and key: concurrent, large, pipelined and tracking."""

    def __init__(self, port):
        self.group, self.single, self.tracking = ConnectionGroup(port, 20), ConnectionGroup(port, 1), Connection(port)
        self.tracking.call("CLIENT", "TRACKING", "ON")

    def round(self):
        began = time.monotonic()
        self.group.exchange(encode(["SET", "page", bytes(50_000)]), b"+OK\r\n")
        self.single.exchange(encode(["SET", "page", bytes(1_000_000)]), b"+OK\r\n")
        self.single.exchange(encode(["SET", "page", bytes(20_000)]) * 10, b"+OK\r\n" * 10)
        assert self.tracking.call("GET", "page") == bytes(20_000)
        return time.monotonic() - began


def upload(port, first_bytes, bytes_per_second, stop):
    """Sends most of a 16 MB value. Returns false if it runs out of bytes before `stop` is set."""
    request = memoryview(encode(["SET", "page", bytes(16_000_000)]))[:-1]
    with socket.create_connection(("127.0.0.1", port), 60) as own, contextlib.suppress(ConnectionError):
        own.sendall(request[:first_bytes])
        began, step = time.monotonic(), bytes_per_second // 10
        for tick, at in enumerate(range(first_bytes, len(request), step)):
            if stop.wait(began + tick / 10 - time.monotonic()):
                return True
            own.sendall(request[at : at + step])
        return False
    return True


# Each kind has the bytes sent at once, the rate after that, and how long it may delay a bystander's round.
# Four uploads announce nearly all client memory, but only the last kind fills it, and gets 2 s to make progress.
UPLOADS = {"slow": (100_000, 1_200_000, 1), "trickling": (100_000, 100, 1), "hoarding": (12_000_000, 100, 3.5)}


@both_forms(short=TIMING_SENSITIVE)
def test_misbehaving_uploads(new_cluster, short):
    cluster = new_cluster("--memory-bytes", "256MiB", *(PATIENT if short else []))
    if short:
        cluster.start(1)
    else:
        cluster.bootstrap()
    cluster.start_proxy(*(PATIENT if short else []))
    for server in cluster.servers():
        port, figure = cluster.port + server, lambda name, server=server: int(cluster.info(server, "stats")[name])
        idle, bystanders = ConnectionGroup(port, 2000), [Writers(port), Writers(cluster.port)]
        control = max(writers.round() for writers in bystanders)
        for kind, (first_bytes, rate, delay_max) in UPLOADS.items():
            stop, uploads, before = threading.Event(), [], figure("total_net_input_bytes")
            with concurrent.futures.ThreadPoolExecutor(4) as threads:
                try:
                    # They start one by one, so that they don't wait for each other.
                    for count in range(1, 5):
                        uploads.append(threads.submit(upload, port, first_bytes, rate, stop))
                        wait_for("an upload", lambda: figure("total_net_input_bytes") >= before + count * first_bytes)
                    wait_for("a second's worth", lambda: figure("total_net_input_bytes") >= before + 4 * (first_bytes + rate))
                    longest = max(writers.round() for writers in bystanders * (1 if short else 3))
                finally:
                    stop.set()
            print(f"server {server}: a round takes {longest:.2f} s next to {kind} uploads, and {control:.2f} s alone")
            assert all(own.result() for own in uploads), f"the bystanders had to wait until the {kind} uploads ended"
            assert short or longest <= control + delay_max, kind
            assert (figure("evicted_clients") > 0) == (kind == "hoarding"), kind
        idle.exchange(encode(["PING"]), b"+PONG\r\n")


@pytest.mark.priority
def test_misbehaving_handshakes(cluster):
    """A request overtakes the TLS handshakes that arrived before it, on the thread that also handles heartbeats."""
    certificate, key = cluster.directory / "certificate.pem", cluster.directory / "key.pem"
    run(*"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=a".split(), "-keyout", key, "-out", certificate, stderr=subprocess.STDOUT)
    cluster.start(1, "--network-threads", 1, "--tls-cert-file", certificate, "--tls-key-file", key)
    bystander, outgoing = eventually(lambda: Connection(cluster.port + 1)), ssl.MemoryBIO()
    bystander.call("PING")
    with contextlib.suppress(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="a").do_handshake()
    hello, newcomers = outgoing.read(), [socket.create_connection(cluster.endpoint(1)) for _ in range(500)]
    wait_for("the newcomers", lambda: int(cluster.info(1, "clients")["connected_clients"]) > len(newcomers))
    # Linux reports sockets in the order in which they became readable.
    with select.epoll() as poller:
        with cluster.frozen(1):
            for own in [*newcomers, bystander.socket]:
                poller.register(own, select.EPOLLIN | select.EPOLLONESHOT)
                own.sendall(encode(["PING"]) if own is bystander.socket else hello)
        order = []
        while len(order) <= len(newcomers):
            assert (events := poller.poll(60)), "some handshakes got no response"
            order += [descriptor for descriptor, _ in events]
    assert all(own.recv(1) == hello[:1] for own in newcomers), "some handshakes were refused"
    assert order.index(bystander.socket.fileno()) < len(newcomers) / 2


def test_a_pipeline_past_its_deadline_never_overwrites_a_later_write(cluster):
    """The replies keep flowing, so only the reset of the connection tells the proxy that its client has given up."""
    cluster.start(1, "--fault-fsync-delay-ms", 20)
    cluster.start_proxy(*PATIENT, servers=cluster.address(1))
    early = Connection(cluster.port)
    # Each `SELECT` waits for the write before it.
    early.socket.sendall(b"".join(map(encode, [["INCR", "n"], ["SELECT", 0]] * 400 + [["SET", "key", "old"]])))
    for _ in range(40):
        early.read()
    early.replies.close()
    early.socket.close()
    wait_for("the barrier", lambda: cluster.proxy_samples("barriers ") == ["pontoon_proxy_barriers 1"])
    later = Connection(cluster.port)
    later.call("SET", "key", "new")
    assert cluster.proxy_samples("cut_pipelines_total") == ["pontoon_proxy_cut_pipelines_total 1"]
    assert later.call("GET", "key") == b"new"
