"""A proxy doesn't lend its own access to other machines. Any address but loopback counts as another machine."""

import pytest

from cluster import Connection, eventually, run, wait_for

REMOTE = "192.0.2.1"


def start_proxy(cluster, port, *flags, host="0.0.0.0"):
    cluster.spawn(f"proxy-{port}", [cluster.binary, "proxy", "--servers", cluster.address(1), "--listen", f"{host}:{port}", *flags])
    eventually(lambda: Connection(port).call("PING"))


def refusal(port, *words):
    with pytest.raises(ConnectionError) as error:
        Connection(port, REMOTE).call(*words)
    return str(error.value)


@pytest.fixture(autouse=True)
def remote_address():
    run("ip", "address", "add", f"{REMOTE}/32", "dev", "lo")


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]"])
def test_other_machines_need_a_login(cluster, host):
    cluster.start(1)
    start_proxy(cluster, 6379, host=host)
    start_proxy(cluster, 6380, "--insecure", host=host)
    admin = Connection(cluster.port + 1)
    admin.call("ACL", "SETUSER", "shop", "on", ">sesame", "~*", "+@all")
    for request in "SET key stolen", "GET key", "HELLO 3", "AUTH default any", "AUTH shop sesame", "SUBSCRIBE news", "PONTOON BACKUP":
        assert refusal(6379, *request.split()).startswith("-DENIED"), request
    assert refusal(6379, "PROXY", "WARNINGS").startswith("-NOAUTH")
    cluster.await_log("proxy-6379", "--insecure")
    assert Connection(6380, REMOTE).call("GET", "key") is None

    admin.call("ACL", "SETUSER", "default", ">secret")
    assert Connection(6379, REMOTE, "secret").call("SET", "key", "value") == b"OK"
    assert refusal(6379, "GET", "key").startswith("-NOAUTH")
    admin.call("ACL", "SETUSER", "default", "nopass")
    assert refusal(6379, "GET", "key").startswith("-DENIED")


def test_other_machines_need_their_own_certificate(cluster):
    for name in "127.0.0.1", REMOTE:
        run(cluster.binary, "cert", name, cwd=cluster.directory)
    ca, certificate, key = (cluster.directory / name for name in ["ca.pem", "127.0.0.1.pem", "127.0.0.1.key"])
    tls = ["--tls-ca-cert-file", ca, "--tls-cert-file", certificate, "--tls-key-file", key]
    cluster.start(1, *tls)
    start_proxy(cluster, 6379, *tls, "--insecure")
    assert "--listen-ca-cert-file" in refusal(6379, "GET", "key")

    listen = ["--listen", f"{REMOTE}:6380", "--listen-ca-cert-file", ca]
    listen += ["--listen-cert-file", cluster.directory / f"{REMOTE}.pem", "--listen-key-file", cluster.directory / f"{REMOTE}.key"]
    cluster.spawn("shared", [cluster.binary, "proxy", "--servers", cluster.address(1), *tls, *listen])
    wait_for("the shared proxy", lambda: "ready" in cluster.log("shared"))
    assert run(cluster.binary, "cli", "--direct", "--servers", f"{REMOTE}:6380", *tls, "PING").strip() == "PONG"
