"""A three-member etcd cluster, and a gRPC client that puts and gets keys.

The client shares its cores with the members, so it must be cheap. It writes HTTP/2 frames
(RFC 9113) itself, and reads only their headers. The requests in flight on a connection are
far smaller than the flow-control window, so the client ignores it.
"""

import contextlib
import itertools
import json
import random
import selectors
import socket
import struct
import time
import urllib.request

from cluster import PEER, SERVERS, TOOLS, Programs, eventually, install
from workloads import Result, Target, random_value

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RESET, SETTINGS, PING, GO_AWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
# A frame starts with its length in three bytes and its type in one, its flags, and its stream.
FRAME_HEADER = struct.Struct(">IBI")
# The index of the newest header in HPACK's dynamic table (RFC 7541).
NEWEST_HEADER = 62
REPLY_SECONDS_MAX = 60


def frame(kind, flags, stream, payload=b""):
    return FRAME_HEADER.pack(len(payload) << 8 | kind, flags, stream) + payload


def field(number, text):
    """Encodes a protobuf string field shorter than 16 KiB."""
    length = [len(text)] if len(text) < 128 else [len(text) & 127 | 128, len(text) >> 7]
    return bytes([number << 3 | 2, *length]) + text.encode()


class Client:
    """A connection that calls `Put` or `Range`. Ranges are linearizable by default."""

    def __init__(self, port, method):
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # etcd compresses nothing, so one value is enough.
        self.value = field(2, random_value()) if method == "Put" else b""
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
            message = field(1, f"key:{key:012}") + self.value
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


class Etcd(Target):
    """The etcd leader, which supports only the `SET` and `GET` workloads."""

    def run(self, workload, operations):
        method = {"SET": "Put", "GET": "Range"}[workload.requests.split()[0]]
        keys = random.choices(range(workload.keys), k=operations)
        return self.call(method, iter(keys), workload.clients, workload.in_flight)

    def call(self, method, keys, connections, in_flight):
        clients = [Client(self.port, method) for _ in range(connections)]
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
        return Result(time.monotonic() - started, 1000 * sorted(latencies)[len(latencies) * 99 // 100])


def leader(ports):
    for port in ports:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/v3/maintenance/status", b"{}") as reply:
            status = json.load(reply)
        if status.get("leader") == status["header"]["member_id"]:
            return port
    raise ConnectionError("etcd has no leader")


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
def members(port, keys):
    """Runs three members, loads `keys` keys, and yields the leader."""
    install("deployment")
    endpoints = {member: ("127.0.0.1", port + member) for member in SERVERS}
    with Programs() as programs:
        for member in SERVERS:
            programs.spawn(f"etcd-{member}", command(member, endpoints, programs.directory))
        target = Etcd(eventually(lambda: leader([port + member for member in SERVERS])))
        target.call("Put", iter(range(keys)), connections=16, in_flight=64)
        yield target
