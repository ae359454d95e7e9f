"""Executes the commands of docs/operations/recover.md, with each server's data on its own volume and a nearly full root disk."""

import os
import re
import signal
import subprocess
import time
from datetime import datetime

import pytest

from cluster import PEER, ROOT, SERVERS, Connection, disk_bytes, run, store_megabytes

# A machine whose root disk has 256 KiB left. The test itself stops and starts the servers.
MACHINE = """
exec 3<"$1" 4<"$2"
mount -t tmpfs -o size=256k root /var
mkdir -p /var/lib/pontoon /var/tmp
mount --no-canonicalize --bind /proc/self/fd/3 /var/lib/pontoon
export TMPDIR=/var/tmp
pontoon() { /proc/self/fd/4 "$@"; }
systemctl() { :; }
chown() { :; }
"""


@pytest.mark.in_memory
def test_recovery_runbook(cluster):
    procedure = (ROOT / "docs/operations/recover.md").read_text().split("\n## ")[1]
    inspect, move_aside, recover, clean_up = re.findall(r"```sh\n(.*?)```", procedure, re.DOTALL)
    volumes = {server: cluster.directory.parent / f"volume-{server}" for server in SERVERS}
    peers = ["--peers", ",".join(cluster.address(server, PEER) for server in SERVERS)]

    def on(server, commands, status=0):
        shell = ["unshare", "--mount", "bash", "-ec", MACHINE + commands, "bash", volumes[server], cluster.binary]
        done = subprocess.run(shell, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        assert done.returncode == status, done.stdout
        return done.stdout

    def start(server):
        cluster.start(server, *peers, "--advertise", cluster.address(server, PEER), "--snapshot-log-bytes", "1MiB")

    for server, volume in volumes.items():
        volume.mkdir()
        run("mount", "-t", "tmpfs", "-o", "size=4g,mode=700", "volume", volume)
        (cluster.directory / str(server)).symlink_to(volume)
        start(server)
    cluster.run("wait")
    store_megabytes(cluster.port + 3, 2)
    began = int(time.time())
    cluster.call(3, "SET", "last", "write")
    for server in SERVERS:
        cluster.stop(server, signal.SIGKILL)

    inspected = {server: dict(re.findall(r"^(\w+ \w+)  +(.*)", on(server, inspect), re.MULTILINE)) for server in SERVERS}
    *others, chosen = sorted(SERVERS, key=lambda server: [int(inspected[server][field]) for field in ("last term", "last index")])
    assert began - 2 <= datetime.fromisoformat(inspected[chosen]["written at"]).timestamp() <= time.time() + 2
    for server in others:
        on(server, move_aside)

    files = sorted(os.listdir(volumes[chosen]))
    assert "mount point" in on(chosen, "cd /var/lib/pontoon; mount --bind log log\n" + recover, status=1)
    assert "symbolic link" in on(chosen, "cd /var/lib/pontoon; mv log moved; ln -s moved log\n" + recover, status=1)
    on(chosen, "cd /var/lib/pontoon; rm log; mv moved log")
    run("mount", "-o", f"remount,size={disk_bytes(volumes[chosen]) + (10 << 20)}", volumes[chosen])
    assert "enlarge the volume" in on(chosen, recover, status=1)
    assert sorted(os.listdir(volumes[chosen])) == files
    run("mount", "-o", "remount,size=4g", volumes[chosen])
    on(chosen, recover)

    # Repeating it needs room for only two copies, even if the first result has grown.
    (volumes[chosen] / "state/growth").write_bytes(bytes(32 << 20))
    run("mount", "-o", f"remount,size={disk_bytes(volumes[chosen]) + (10 << 20)}", volumes[chosen])
    on(chosen, recover.replace("--accept-loss", "--accept-loss --again"))
    run("mount", "-o", "remount,size=4g", volumes[chosen])

    for server in chosen, *others:
        start(server)
        cluster.leader([chosen])
    cluster.await_voters()
    for server in SERVERS:
        on(server, clean_up)
        assert not [*volumes[server].glob("*/identity")]
    cluster.start_proxy()
    client = Connection(cluster.port)
    assert (client.call("GET", "last"), len(client.call("KEYS", "preload-*"))) == (b"write", 20)
