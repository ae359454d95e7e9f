"""A Pontoon cluster for your tests, whose leader you can kill or freeze.

    def test_orders_survive(pontoon):
        shop = Shop(pontoon.url)
        pontoon.kill_leader()
        shop.order("book")

Without pytest, use `with Cluster() as pontoon:`.
"""

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import sysconfig
import time

import pytest

WAIT_SECONDS_MAX = 30


@pytest.fixture
def pontoon():
    """A new cluster of three servers and a proxy. It's stopped and deleted after the test."""
    with Cluster() as cluster:
        yield cluster


class Cluster:
    """Three servers and a proxy on free ports. `options` are extra arguments for `pontoon up`.

    `url` is the address for your application's Redis client, such as `redis://127.0.0.1:40123`.
    With several shards, "the leader" means the leader of shard 0.
    Raises `RuntimeError` if the cluster doesn't start.
    """

    def __init__(self, *options):
        # The cluster stops when its stdin closes, even if this process is killed.
        command = [_binary(), "up", "--temporary", "--json", *options]
        # Variables such as PONTOON_PASSWORD describe another cluster.
        variables = {name: value for name, value in os.environ.items() if not name.startswith("PONTOON_")}
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=variables)
        self._frozen = []
        line = self._process.stdout.readline()
        if not line:
            self.close()
            raise RuntimeError("the cluster didn't start: see the output of `pontoon up` on stderr")
        cluster = json.loads(line)
        self.url = cluster["url"]
        self._addresses = [server["address"] for server in cluster["servers"]]

    def kill_leader(self):
        """Kills the leader with SIGKILL, and returns at once. The server is started again after a second.

        To preserve the quorum, this first thaws any frozen server and waits until all servers are up.
        """
        os.kill(self._await_leader(), signal.SIGKILL)

    def freeze_leader(self):
        """Suspends the leader until `thaw`, and returns at once. Connections stay open, as if its machine had died.

        To preserve the quorum, this first thaws any frozen server and waits until all servers are up.
        """
        self._frozen.append(self._await_leader())
        os.kill(self._frozen[-1], signal.SIGSTOP)

    def thaw(self):
        """Resumes any frozen server."""
        while self._frozen:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._frozen.pop(), signal.SIGCONT)

    def close(self):
        """Stops the cluster and deletes its data."""
        # A forked process may keep stdin open.
        self._process.terminate()
        self._process.communicate()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def _await_leader(self):
        """Returns the leader's process id, once all servers follow it."""
        self.thaw()
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while time.monotonic() < deadline:
            with contextlib.suppress(OSError):
                servers = [_info(address) for address in self._addresses]
                leaders = [server for server in servers if server["raft_role"] == "leader"]
                for leader in leaders:
                    others = [server for server in servers if server.get("raft_shard") == leader.get("raft_shard")]
                    if all(server["raft_leader"] == leader["raft_node_id"] for server in others):
                        return int(leader["process_id"])
            time.sleep(0.05)
        raise TimeoutError(f"the servers didn't agree on a leader within {WAIT_SECONDS_MAX} s")


def _binary():
    """Finds the `pontoon` binary in $PONTOON_BINARY, this package or $PATH, in that order."""
    directories = [sysconfig.get_path("scripts"), os.path.dirname(sys.executable), *os.get_exec_path()]
    binary = os.environ.get("PONTOON_BINARY") or shutil.which("pontoon", path=os.pathsep.join(directories))
    if not binary:
        raise RuntimeError("the `pontoon` binary isn't in $PATH: set $PONTOON_BINARY to its path")
    return binary


def _info(address):
    """Returns the fields of a server's `INFO`."""
    host, port = address.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=1) as connection, connection.makefile("rb") as reply:
        connection.sendall(b"INFO server raft\r\n")
        header = reply.readline()
        text = reply.read(int(header[1:])) if header.startswith(b"$") else b""
        if not text.endswith(b"\r\n"):
            raise ConnectionError(f"{address} has answered {header!r}")
    return dict(line.split(":", 1) for line in text.decode().splitlines() if ":" in line)
