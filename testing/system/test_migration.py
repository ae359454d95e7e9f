"""Moves a running BullMQ application from Redis 8.8 to three servers, with the commands of docs/move-from-redis.md.

Each job must run exactly once. Then imports from Kvrocks.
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


def documented_commands(port):
    section = (ROOT / "docs/move-from-redis.md").read_text().split("\n## Move a running server")[1].split("\n## ")[0]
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

    first, *others = documented_commands(cluster.port)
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
