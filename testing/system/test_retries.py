"""No error makes redis-py or go-redis, at their defaults, repeat a write that has run.

redis-py resends a pipeline after some errors at any position, and go-redis after others in the first position.
"""

import json
import subprocess

import pytest

from cluster import Connection, client_command, wait_for

LIBRARIES = {"redis-py": ("python-clients", "pipelines.py"), "go-redis": ("go-redis", "pipelines.go")}

pytestmark = [pytest.mark.tools("python-clients", "go-redis"), pytest.mark.priority, pytest.mark.in_memory]


class Library:
    """A connected client, which sends pipelines on request."""

    def __init__(self, name, port, teardown):
        self.name = f"{name}:{port}"
        command = [*map(str, client_command(*LIBRARIES[name], port))]
        self.process = teardown.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        assert self.run("PING") == [""]

    def send(self, *requests):
        print(json.dumps([request.split() for request in requests]), file=self.process.stdin, flush=True)

    def receive(self):
        """Returns the error code of each request, or an empty string if it has succeeded."""
        return [error.partition(" ")[0] for error in json.loads(self.process.stdout.readline())]

    def run(self, *requests):
        self.send(*requests)
        return self.receive()


@pytest.fixture(params=LIBRARIES)
def connect(request, teardown):
    return lambda port: Library(request.param, port, teardown)


def start(cluster):
    """Starts one server and a proxy, and returns a connection to the server."""
    cluster.start(1)
    cluster.start_proxy()
    return Connection(cluster.port + 1)


def import_epoch(admin):
    status = admin.call("IMPORT", "STATUS")
    return int(status[status.index(b"epoch") + 1]) if status else 0


def test_retries_during_a_backfill(cluster, connect):
    admin = start(cluster)
    # A query analyzes at most 16 MiB ahead of the backfill, which this setting slows down.
    admin.call("CONFIG", "SET", "chunks-freed-max", 1)
    for number in range(500):
        admin.call("HSET", f"doc:{number}", "v", bytes(128 << 10))
    for client in map(connect, [cluster.port, cluster.port + 1]):
        query, write = f"FT.SEARCH {client.name} * LIMIT 0 0", f"INCR {client.name}"
        admin.call("FT.CREATE", client.name, *"SCHEMA v VECTOR FLAT 6 TYPE FLOAT64 DIM 16384 DISTANCE_METRIC L2".split())
        codes = client.run(query, write, query)
        assert admin.call("GET", client.name) == b"1", codes
        assert codes == ["INDEXING", "", "INDEXING"]
        admin.call("FT.DROPINDEX", client.name)


def test_retries_at_the_end_of_an_import(cluster, connect):
    admin = start(cluster)
    for database, client in enumerate(map(connect, [cluster.port, cluster.port + 1]), 1):
        before, after, signal = (f"{client.name}:{key}" for key in ["before", "after", "signal"])
        refused = f"COPY {before} copy DB {database}"
        admin.call("IMPORT", "BEGIN", f"{import_epoch(admin)}@{database}", client.name, "source")
        codes = client.run(f"INCR {before}", refused)
        assert admin.call("GET", before) == b"1", codes

        # The blocking read holds back the last write until the import has ended.
        client.send(refused, f"XREAD BLOCK 0 STREAMS {signal} 0", f"INCR {after}")
        wait_for("the read to block", lambda: cluster.info(1, "clients")["blocked_clients"] == "1")
        admin.call("IMPORT", "CUTOVER", import_epoch(admin), 1)
        admin.call("IMPORT", "FINISH", import_epoch(admin))
        admin.call("XADD", signal, "*", "import", "finished")
        codes += client.receive()
        assert admin.call("GET", after) == b"1", codes
        assert codes == ["", "IMPORTING", "IMPORTING", "", ""]


def test_retries_while_a_shard_is_down(cluster, connect):
    cluster.start(1)
    cluster.run("wait")
    cluster.split([2])
    cluster.start_proxy()
    client, observer = connect(cluster.port), Connection(cluster.port)
    # The tag {a} belongs to the new shard, and {b} to the old one.
    assert client.run("SET {a} 0", "SET {b} 0") == ["", ""]
    cluster.stop(2)
    cluster.skip_digests("each shard has one server")
    wait_for("the proxy to give up on the shard", lambda: is_refused_at_once(cluster.port))

    codes = client.run("INCR {a}", "INCR {b}")
    assert observer.call("GET", "{b}") == b"1", codes
    # Before version 9.18, go-redis wouldn't have resent the pipeline after NOREPLICAS.
    assert codes == ["NOTREADY", ""]
    assert client.run("INCR {b}", "INCR {a}") == ["", "NOTREADY"]
    assert observer.call("GET", "{b}") == b"2"


def is_refused_at_once(port):
    """Whether a request for the new shard fails well within the libraries' timeouts."""
    try:
        Connection(port, timeout=1).call("GET", "{a}")
    except ConnectionError as error:
        return str(error).startswith("-NOTREADY")
