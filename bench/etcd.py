"""A three-member etcd cluster, and a gRPC client that puts and gets keys.

The client shares its cores with the members, so it must be cheap. It writes HTTP/2 frames
(RFC 9113) itself, and reads only their headers. The requests in flight on a connection are
far smaller than the flow-control window, so the client ignores it.
"""

import contextlib
import dataclasses
import http.client
import itertools
import json
import random
import selectors
import socket
import struct
import time

from cluster import PEER, SERVERS, TOOLS, Programs, eventually, install, wait_for
from faults import HOSTS
from workloads import Sample, Target, random_value

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RESET, SETTINGS, PING, GO_AWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
# A frame starts with its length in three bytes and its type in one, its flags, and its stream.
FRAME_HEADER = struct.Struct(">IBI")
# The index of the newest header in HPACK's dynamic table (RFC 7541).
NEWEST_HEADER = 62
REPLY_SECONDS_MAX = 60
# Field 7 of a `RangeRequest`, set to true.
SERIALIZABLE = bytes([7 << 3, 1])


def frame(kind, flags, stream, payload=b""):
    return FRAME_HEADER.pack(len(payload) << 8 | kind, flags, stream) + payload


def field(number, text):
    """Encodes a protobuf string field shorter than 16 KiB."""
    length = [len(text)] if len(text) < 128 else [len(text) & 127 | 128, len(text) >> 7]
    return bytes([number << 3 | 2, *length]) + text.encode()


class Client:
    """A connection that calls `Put` or `Range`. Ranges are linearizable by default."""

    def __init__(self, target, method):
        self.socket = socket.create_connection((target.host, target.port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # etcd compresses nothing, so one value is enough.
        self.fields = field(2, random_value()) if method == "Put" else SERIALIZABLE * target.serializable
        self.reply_bytes_min = 0 if method == "Put" else len(random_value())
        self.streams = itertools.count(1, 2)
        self.started = {}
        self.reply_bytes = {}
        self.received = b""
        self.unsent = PREFACE + frame(SETTINGS, 0, 0) + frame(WINDOW_UPDATE, 0, 0, (1 << 30).to_bytes(4))
        headers = [":method", "POST", ":scheme", "http", ":path", f"/etcdserverpb.KV/{method}"]
        headers += [":authority", "etcd", "content-type", "application/grpc", "te", "trailers"]
        texts = [bytes([len(text)]) + text.encode() for text in headers]
        # The first request adds the headers to the table, and the others refer to them.
        literal = b"".join(b"\x40" + name + value for name, value in zip(texts[::2], texts[1::2]))
        indexed = bytes(0x80 | NEWEST_HEADER + age for age in reversed(range(len(headers) // 2)))
        self.headers = itertools.chain([literal], itertools.repeat(indexed))

    def send(self, keys, in_flight):
        for key in itertools.islice(keys, in_flight - len(self.started)):
            stream = next(self.streams)
            message = field(1, f"key:{key:012}") + self.fields
            self.unsent += frame(HEADERS, END_HEADERS, stream, next(self.headers))
            self.unsent += frame(DATA, END_STREAM, stream, len(message).to_bytes(5) + message)
            self.started[stream] = time.monotonic()
        if self.unsent:
            self.socket.sendall(self.unsent)
            self.unsent = b""

    def receive(self):
        """Yields each completed call's latency in seconds. A reply without a body means that the call failed."""
        received = self.socket.recv(1 << 16)
        assert received, "etcd has closed a connection"
        self.received += received
        while len(self.received) >= FRAME_HEADER.size:
            length_and_kind, flags, stream = FRAME_HEADER.unpack_from(self.received)
            length, kind = divmod(length_and_kind, 256)
            end = FRAME_HEADER.size + length
            if len(self.received) < end:
                return
            payload = self.received[FRAME_HEADER.size : end]
            self.received = self.received[end:]
            assert kind not in (RESET, GO_AWAY), f"etcd aborted a call or a connection: {payload}"
            if kind in (SETTINGS, PING) and not flags & ACK:
                self.unsent += frame(kind, ACK, 0, payload if kind == PING else b"")
            elif kind == DATA:
                self.reply_bytes[stream] = self.reply_bytes.get(stream, 0) + length
            elif kind == HEADERS and flags & END_STREAM:
                assert self.reply_bytes.pop(stream, 0) > self.reply_bytes_min, "a call failed, or found no key"
                yield time.monotonic() - self.started.pop(stream)


@dataclasses.dataclass
class Etcd(Target):
    """An etcd member, which supports only the `SET` and `GET` workloads."""

    serializable: bool = False

    def store(self, keys, in_flight=64):
        call([Client(self, "Put") for _ in range(16)], iter(range(keys)), in_flight)

    def clients(self, workload):
        method = {"SET": "Put", "GET": "Range"}[workload.requests.split()[0]]
        return [Client(self, method) for _ in range(workload.clients)]

    @contextlib.contextmanager
    def open(self, workload):
        def keys(seconds):
            end = time.monotonic() + seconds
            yield from random.choices(range(workload.keys), k=workload.clients * workload.in_flight)
            while time.monotonic() < end:
                yield random.randrange(workload.keys)

        clients = self.clients(workload)
        yield lambda seconds: call(clients, keys(seconds), workload.in_flight)


def call(clients, keys, in_flight):
    """Makes one call for each of the keys, and returns a `Sample`."""
    latencies = []
    started = time.monotonic()
    with selectors.DefaultSelector() as selector:
        for client in clients:
            selector.register(client.socket, selectors.EVENT_READ, client)
            client.send(keys, in_flight)
        while any(client.started for client in clients):
            events = selector.select(REPLY_SECONDS_MAX)
            assert events, "etcd is not responding"
            for event, _ in events:
                latencies += event.data.receive()
                event.data.send(keys, in_flight)
    return Sample.of(latencies, time.monotonic() - started)


def post(host, port, path, body):
    """Calls a member's JSON gateway."""
    with contextlib.closing(http.client.HTTPConnection(host, port, timeout=REPLY_SECONDS_MAX)) as connection:
        connection.request("POST", f"/v3/{path}", json.dumps(body))
        reply = connection.getresponse()
        if reply.status != 200:
            raise ConnectionError(reply.read())
        return json.load(reply)


def status(host, port):
    return eventually(lambda: post(host, port, "maintenance/status", {}))


def leader(endpoints):
    """Waits for a leader among these pairs of a host and a port, and returns its pair."""
    is_leader = lambda fields: fields.get("leader") == fields["header"]["member_id"]
    return wait_for("a leader", lambda: next((endpoint for endpoint in endpoints if is_leader(status(*endpoint))), None))


def move_leader(port, member):
    """Transfers the leadership of a cluster that `members_on` has started."""
    endpoints = [(HOSTS[other], port) for other in SERVERS]
    wanted = status(HOSTS[member], port)["header"]["member_id"]
    post(*leader(endpoints), "maintenance/transfer-leadership", {"targetID": wanted})
    wait_for("the new leader", lambda: all(status(*endpoint).get("leader") == wanted for endpoint in endpoints))


def command(member, endpoints, directory):
    """Returns a member's command line. `endpoints` maps each member to its host and client port."""
    peers = {other: f"http://{host}:{port + PEER}" for other, (host, port) in endpoints.items()}
    initial_members = ",".join(f"{other}={peer}" for other, peer in peers.items())
    url = "http://{}:{}".format(*endpoints[member])
    words = [TOOLS / "deployment/bin/etcd", "--name", member, "--data-dir", directory / str(member)]
    words += ["--listen-client-urls", url, "--advertise-client-urls", url]
    words += ["--listen-peer-urls", peers[member], "--initial-advertise-peer-urls", peers[member]]
    # etcd keeps every version of every key, and by default stops at 2 GB.
    return words + ["--initial-cluster", initial_members, "--quota-backend-bytes", 8 << 30]


@contextlib.contextmanager
def members(port, keys, launcher=()):
    """Runs three members, loads `keys` keys, and yields the leader."""
    install("deployment")
    endpoints = {member: ("127.0.0.1", port + member) for member in SERVERS}
    with Programs() as programs:
        for member in SERVERS:
            programs.spawn(f"etcd-{member}", [*launcher, *command(member, endpoints, programs.directory)])
        target = Etcd(leader(endpoints.values())[1])
        target.store(keys)
        yield target


@contextlib.contextmanager
def members_on(network, port):
    """Runs a member on each machine. The caller must install `deployment` before it isolates itself."""
    endpoints = {member: (HOSTS[member], port) for member in SERVERS}
    with Programs() as programs:
        for member in SERVERS:
            programs.spawn(f"etcd-{member}", network.on(member, command(member, endpoints, programs.directory)))
        yield
