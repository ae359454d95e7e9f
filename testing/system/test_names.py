"""Servers, the proxy and the tools connect by name, although a name server is silent and a first address is dead."""

import socket
import struct
import subprocess

from cluster import PEER, SERVERS, Connection, eventually, run
from faults import in_background

SILENT, WORKING = "127.0.0.53", "127.0.0.54"
DEAD = "2001:db8::1"


def answer_queries(port):
    """Resolves the names `dbN` to a dead IPv6 address and to 127.0.0.1."""
    records = {1: socket.inet_aton("127.0.0.1"), 28: socket.inet_pton(socket.AF_INET6, DEAD)}
    while True:
        query, sender = port.recvfrom(512)
        end = query.index(0, 12) + 5
        (kind,) = struct.unpack(">H", query[end - 4 : end - 2])
        is_known = query[13:15] == b"db"
        answer = struct.pack(">HHHIH", 0xC00C, kind, 1, 300, len(records[kind])) + records[kind] if is_known else b""
        port.sendto(query[:2] + struct.pack(">5H", 0x8180 if is_known else 0x8183, 1, is_known, 0, 0) + query[12:end] + answer, sender)


def test_a_silent_name_server_and_a_dead_address_cut_nothing_off(cluster, teardown):
    ports = {address: teardown.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for address in (SILENT, WORKING)}
    for address, port in ports.items():
        port.bind((address, 53))
    in_background(answer_queries, ports[WORKING])
    (cluster.directory / "resolv.conf").write_text(f"nameserver {SILENT}\nnameserver {WORKING}\noptions timeout:2\n")
    run("mount", "--bind", cluster.directory / "resolv.conf", "/etc/resolv.conf")
    link = "link add near up type veth peer name far\nlink set far up\naddress add 2001:db8::100/64 dev near nodad\n"
    run("ip", "-batch", "-", input=f"{link}neighbour add {DEAD} lladdr 02:00:00:00:00:01 dev near\n")

    def name(server, offset=0):
        return f"db{server}:{cluster.port + server + offset}"

    run(cluster.binary, "secret", cluster.directory / "secret")
    for server in SERVERS:
        flags = ["--peers", ",".join(name(other, PEER) for other in SERVERS), "--secret-file", cluster.directory / "secret"]
        cluster.start(server, *flags, "--advertise", name(server, PEER), "--advertise-client", name(server))
    run(cluster.binary, "wait", "--servers", name(1), "--timeout", "2m")
    assert "unreachable" not in run(cluster.binary, "status", "--servers", ",".join(map(name, SERVERS)))
    cluster.start_proxy(servers=name(1))
    cluster.stop(1)
    assert eventually(lambda: Connection(cluster.port).call("SET", "key", "value")) == b"OK"
    assert run(cluster.binary, "get", "key", "--servers", name(2), "--timeout", "2m") == "value\n"

    for command in "status", "get key --timeout 5s":
        failed = subprocess.run([cluster.binary, *command.split(), "--servers", "typo:7001"], capture_output=True, text=True)
        assert failed.returncode == 1 and "DNS" in failed.stdout + failed.stderr, failed
