"""Replaces all servers of a cluster while clients write, and checks that no write is lost, duplicated or reordered.

One server grows to five. Two are killed and lose their disks, and new ones take their places. Then two are removed, the
leader among them, and the others are restarted one by one. Six clients append numbered tokens meanwhile.
"""

import shutil
import signal
import threading
import time

import pytest

from cluster import Connection, eventually

CLIENTS = 6
# Errors with these codes say that nothing was executed.
NOT_EXECUTED = ("NOREPLICAS", "TRYAGAIN", "READONLY", "NOTREADY")


class Client(threading.Thread):
    """Appends its tokens in order. A token with an unknown outcome isn't sent again."""

    def __init__(self, number, cluster):
        super().__init__(daemon=True)
        self.number, self.cluster = number, cluster
        self.acknowledged, self.stopped = [], False
        self.connection, self.tries = None, number
        self.start()

    def run(self):
        token = 0
        while not self.stopped:
            token += 1
            while not self.append(token):
                time.sleep(0.01)

    def append(self, token):
        """Returns whether the token was sent with an outcome other than "not executed"."""
        sent = False
        try:
            if not self.connection:
                ports = self.cluster.ports()
                self.tries += 1
                self.connection = Connection(ports[self.tries % len(ports)])
            sent = True
            self.connection.call("RPUSH", f"tokens-{self.number}", token)
            self.acknowledged.append(token)
        except OSError as error:
            self.connection = None
            return sent and not str(error).lstrip("-").startswith(NOT_EXECUTED)
        return True


@pytest.mark.nightly
def test_members(new_cluster):
    def grow(*servers):
        for server in servers:
            cluster.join(server)
        cluster.await_voters()

    def replace(server):
        member = cluster.info(server)["raft_node_id"].encode()
        cluster.stop(server)
        shutil.rmtree(cluster.directory / str(server))
        cluster.join(server)
        cluster.await_voters(gone=member)

    cluster = new_cluster()
    cluster.start(1)
    cluster.info(1)
    clients = [Client(number, cluster) for number in range(CLIENTS)]
    grow(2, 3)
    grow(4, 5)
    replace(cluster.leader())
    replace(next(server for server in cluster.servers() if server != cluster.leader()))
    for _ in range(2):
        leader = cluster.leader()
        cluster.run("remove-server", cluster.info(leader)["raft_node_id"], "--yes")
        cluster.stop(leader, signal.SIGTERM)
    for server in cluster.servers():
        cluster.processes[server].expected_statuses.add(0)
        cluster.run("drain", cluster.info(server)["raft_node_id"])
        cluster.processes.pop(server).wait()
        cluster.join(server)
    cluster.run("wait")

    for client in clients:
        client.stopped = True
        client.join()
        tokens = [*map(int, eventually(lambda: cluster.call(cluster.servers()[0], "LRANGE", f"tokens-{client.number}", 0, -1)))]
        assert client.acknowledged and not set(client.acknowledged) - set(tokens), "writes were lost"
        assert all(earlier < later for earlier, later in zip(tokens, tokens[1:])), "writes were duplicated or reordered"
