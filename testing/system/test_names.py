"""Servers, the proxy and the tools connect by name, although a name server is silent or stopped, or a first address is dead."""

import json
import os
import socket
import struct
import subprocess
import threading

from cluster import PEER, SERVERS, Connection, eventually, run, wait_for
from faults import in_background
from faulty_bucket import URL, FaultyBucket

SILENT, WORKING = "127.0.0.53", "127.0.0.54"
DEAD = "2001:db8::1"


def answer_queries(port, is_stopped=lambda: False):
    """Resolves the names `dbN` to a dead IPv6 address and to 127.0.0.1. Once it's stopped, it closes the port."""
    records = {1: socket.inet_aton("127.0.0.1"), 28: socket.inet_pton(socket.AF_INET6, DEAD)}
    while not is_stopped():
        query, sender = port.recvfrom(512)
        end = query.index(0, 12) + 5
        (kind,) = struct.unpack(">H", query[end - 4 : end - 2])
        is_known = query[13:15] == b"db"
        answer = struct.pack(">HHHIH", 0xC00C, kind, 1, 300, len(records[kind])) + records[kind] if is_known else b""
        port.sendto(query[:2] + struct.pack(">5H", 0x8180 if is_known else 0x8183, 1, is_known, 0, 0) + query[12:end] + answer, sender)
    port.close()


def use_name_servers(cluster, *addresses):
    (cluster.directory / "resolv.conf").write_text("".join(f"nameserver {address}\n" for address in addresses) + "options timeout:2\n")
    run("mount", "--bind", cluster.directory / "resolv.conf", "/etc/resolv.conf")


def test_a_silent_name_server_and_a_dead_address_cut_nothing_off(cluster, teardown):
    ports = {address: teardown.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for address in (SILENT, WORKING)}
    for address, port in ports.items():
        port.bind((address, 53))
    in_background(answer_queries, ports[WORKING])
    use_name_servers(cluster, SILENT, WORKING)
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


def test_known_addresses_outlast_a_stopped_name_server(cluster, teardown):
    port, must_stop = teardown.enter_context(socket.socket(type=socket.SOCK_DGRAM)), threading.Event()
    port.bind((WORKING, 53))
    name_server = in_background(answer_queries, port, must_stop.is_set)
    use_name_servers(cluster, WORKING)
    bucket = teardown.enter_context(FaultyBucket())
    os.environ.update(AWS_ENDPOINT=f"http://db0:{bucket.server_port}", no_proxy="db0")
    # As in a container, the server listens on all addresses, so its clients know only its name.
    port_number = cluster.port + 1
    address = f"db1:{port_number}"
    serve = [cluster.binary, "serve", "--data", cluster.directory / "data", "--listen", f"0.0.0.0:{port_number}", "--insecure"]
    serve += ["--peer-listen", cluster.address(1, PEER), "--advertise-client", address]
    server = cluster.spawn(1, serve)
    cluster.start_proxy(servers=address)
    cluster.spawn("archiver", [cluster.binary, "archive", URL, "--servers", address])
    wait_for("a base backup", lambda: bucket.names("/base/"))

    must_stop.set()
    # The bucket closes each connection, so the archiver's next upload wakes the name server.
    wait_for("the name server to stop", lambda: cluster.call(1, "INCR", "n") and not name_server.is_alive())
    server.kill()
    server.wait()
    cluster.spawn(1, serve)
    # Requests alone would prove little, because they use the old address until the heartbeats time out.
    wait_for("the proxy's heartbeats", lambda: json.loads(cluster.call(1, "PONTOON", "STATUS"))["proxies"])
    assert eventually(lambda: Connection(cluster.port).call("SET", "key", "value")) == b"OK"
    segments = len(bucket.names("/log/"))
    wait_for("new segments", lambda: cluster.call(1, "INCR", "n") and len(bucket.names("/log/")) > segments + 1)
