"""Moves a running BullMQ application from Redis 8.8 to three servers, with the commands of docs/move-from-redis.md.

Each job must run exactly once. Then imports from Kvrocks. Also reaches sources with self-made certificates.
"""

import os
import re
import subprocess

import pytest

from cluster import ROOT, TOOLS, Connection, client_command, progress, run

# Redis listens at this address, on the same port as the proxy.
OLD = "127.0.0.2"
# Kvrocks's DUMP alters strings that look like numbers.
TEXTS = [*"007 7 -7 +7 -0 0 00 1e3 1.0 0x10 128 -129 65536 -2147483649 9223372036854775808".split(), " 7", ""]
WITH_EACH_TEXT = ["SET ? ?", "RPUSH list ?", "SADD set ?", "HSET hash ? ?", "ZADD sorted 1 ?", "XADD stream * ? ?"]
OTHER_WRITES = [
    "ZADD scores 0.1 a 1e-300 b 1e17 c -inf d 3.141592653589793 e",
    "SETBIT bitmap 100000 1",
    "PEXPIREAT hash 33177117420000",
    "XGROUP CREATE stream group 0",
    "XREADGROUP GROUP group worker COUNT 2 STREAMS stream >",
]


def documented_commands(port, heading):
    section = (ROOT / "docs/move-from-redis.md").read_text().split(f"# {heading}\n")[1].split("\n#")[0]
    section = section.replace("old:6379", f"{OLD}:{port}").replace("-h old", f"-h {OLD} -p {port}")
    return re.findall(r"^\$ (.*)", section, re.MULTILINE)


def point_name_at(cluster, host):
    """Updates the `address` file, which the application uses in place of DNS."""
    (cluster.directory / "address.new").write_text(host)
    (cluster.directory / "address.new").rename(cluster.directory / "address")


def move_application(cluster):
    redis = ["redis-server", "--bind", OLD, "--port", cluster.port, "--protected-mode", "no", "--save", ""]
    cluster.spawn("redis", redis, cwd=cluster.directory)
    cluster.await_log("redis", "Ready to accept")
    point_name_at(cluster, OLD)
    command = client_command("node-applications", "bullmq_move.js", cluster.port)
    application = cluster.spawn("application", command, cwd=cluster.directory)
    cluster.await_log("application", "running")

    first, compare, _ = documented_commands(cluster.port, "Move a running server")
    others = [compare, *documented_commands(cluster.port, "Hold writes instead of refusing them")]
    assert first.startswith("pontoon import redis://"), "the manual doesn't begin with the import"
    importer = cluster.spawn("import", ["bash", "-c", f"exec {first}"])
    cluster.await_log("import", "\nfollowing 127")
    for line in others:
        progress(f"$ {line}")
        if line.startswith("# "):
            point_name_at(cluster, "127.0.0.1")
        # `compare` exits with 3 if some keys change too often to be compared.
        accepted = [0, 3] if line.startswith("pontoon compare ") else [0]
        assert subprocess.run(["bash", "-c", line]).returncode in accepted, line
    assert importer.wait(600) == 0, "the import has failed"
    (cluster.directory / "moved").touch()
    assert application.wait(600) == 0, "the application has failed"
    progress(cluster.log("application"))


def import_from_kvrocks(cluster):
    # Kvrocks refuses a port that is in use at another address.
    port, directory = cluster.port + 4, cluster.directory / "kvrocks"
    flags = ["--bind", "127.0.0.1", "--port", port, "--dir", directory, "--workers", 1, "--log-dir", "stdout"]
    directory.mkdir()
    cluster.spawn("kvrocks", [TOOLS / "kvrocks/bin/kvrocks", *flags])
    cluster.await_log("kvrocks", "eady to accept")
    source = Connection(port)
    for text in TEXTS:
        for write in WITH_EACH_TEXT:
            source.call(*(text if word == "?" else word for word in write.split()))
    for write in OTHER_WRITES:
        source.call(*write.split())

    cluster.call(1, "FLUSHALL")
    run("pontoon", "import", f"redis://127.0.0.1:{port}", "--scan")
    run("pontoon", "compare", f"redis://127.0.0.1:{port}")
    found = [cluster.call(1, *read.split()) for read in ("GET 007", "HGET hash 00", "SCARD set", "PEXPIRETIME hash")]
    assert found == [b"007", b"00", b"17", b"33177117420000"], found


@pytest.mark.tools("redis", "kvrocks", "node-applications")
def test_migration(cluster):
    cluster.up()
    os.environ["PONTOON_SERVERS"] = cluster.addresses()
    move_application(cluster)
    import_from_kvrocks(cluster)


@pytest.mark.tools("redis")
def test_a_self_made_certificate_can_be_pinned(cluster):
    shell = lambda line: run("bash", "-ec", line, cwd=cluster.directory, stderr=subprocess.DEVNULL)
    new = "openssl req -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=redis"
    shell(f"{new} -x509 -keyout 0.key -out 0.pem")
    # Without extensions, older versions of OpenSSL make a version 1 certificate.
    shell(f"{new} -keyout 1.key | openssl x509 -req -CA 0.pem -CAkey 0.key -out 1.pem")
    pins = [shell(f"openssl x509 -in {n}.pem -noout -fingerprint -sha256").split("=")[1].strip() for n in (0, 1)]
    cluster.start(1)
    cluster.run("wait")
    for n, port in enumerate([cluster.port + 4, cluster.port + 5]):
        tls = ["--tls-port", port, "--tls-cert-file", f"{n}.pem", "--tls-key-file", f"{n}.key", "--tls-auth-clients", "no"]
        cluster.spawn(f"redis-{n}", ["redis-server", "--port", 0, "--save", "", *tls], cwd=cluster.directory)
        cluster.await_log(f"redis-{n}", "Ready to accept")
        command = [cluster.binary, "compare", f"rediss://127.0.0.1:{port}", "--servers", cluster.addresses()]
        for flags in ["--source-ca-cert-file", cluster.directory / "0.pem"], ["--source-cert-fingerprint", pins[1 - n]]:
            refused = subprocess.run([*command, *flags], capture_output=True, text=True)
            assert refused.returncode == 1 and "--source-cert-fingerprint" in refused.stderr, refused
        run(*command, "--source-cert-fingerprint", pins[n])
