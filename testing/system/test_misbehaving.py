"""Runs a misbehaving client against the proxy's port, and then against the leader's, next to a well-behaved bystander.

The test fails if the bystander gets an error or loses a write or a job. In the long form, it must also never wait over a second.
"""

import concurrent.futures
import contextlib
import socket
import time

from cluster import PATIENT, Connection, encode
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
    cluster.environment["PONTOON_SECRET"] = "example-secret-of-the-servers"
    cluster.bootstrap()
    cluster.start_proxy(*flags)
    cluster.call(1, "ACL", "SETUSER", "rogue", "on", ">rogue-password", "~rogue:*", "+@all", "-@admin")
    cluster.call(1, "SET", "rogue:page", bytes(1 << 20))
    cluster.run("wait")
    for name, port in ("proxy", cluster.port), ("leader", cluster.port + cluster.leader()):
        for misbehave in MISBEHAVIORS:
            bystander = observe(port, name == "proxy", misbehave, short)
            assert short or bystander.longest <= PAUSE_SECONDS_MAX, f"{misbehave.__name__} at the {name}"
