#!/usr/bin/env python3
"""Changes all servers of a cluster while clients write, and checks that no write is lost, doubled or reordered.

One server grows to five. Two are killed and lose their disks, and new ones take their places. Then two are removed, the
leader among them, and the others are restarted one by one. Six clients append numbered tokens meanwhile.

    testing/system/members.py --preload-mb 1000      # with 1 GB of data, which each new server has to get
"""

import shutil
import signal
import threading
import time

from cluster import Cluster, Connection, argument_parser, eventually, print_header, print_row, store_megabytes

CLIENTS = 6
# Errors with these codes say that nothing was executed.
NOT_EXECUTED = ("NOREPLICAS", "TRYAGAIN", "READONLY", "NOTREADY")


class Client(threading.Thread):
    """Appends its tokens in order. A token with an unknown outcome isn't sent again."""

    def __init__(self, number, cluster):
        super().__init__(daemon=True)
        self.number, self.cluster = number, cluster
        self.acknowledged, self.unknown, self.pause_max, self.stopped = [], [], 0, False
        self.connection, self.tries = None, number

    def run(self):
        token = 0
        while not self.stopped:
            token, began = token + 1, time.monotonic()
            while not self.append(token):
                time.sleep(0.01)
            self.pause_max = max(self.pause_max, time.monotonic() - began)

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
            if not sent or str(error).lstrip("-").startswith(NOT_EXECUTED):
                return False
            self.unknown.append(token)
        return True


def check(clients, port):
    """Returns how many acknowledged tokens are missing, how many are there twice, and how many are out of order."""
    lost = doubled = reordered = 0
    for client in clients:
        tokens = [int(token) for token in eventually(lambda: Connection(port).call("LRANGE", f"tokens-{client.number}", 0, -1))]
        lost += len(set(client.acknowledged) - set(tokens))
        doubled += len(tokens) - len(set(tokens))
        reordered += sum(later < earlier for earlier, later in zip(tokens, tokens[1:]))
    return lost, doubled, reordered


def stages(cluster):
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

    def shrink():
        for _ in range(2):
            leader = cluster.leader()
            cluster.run("remove-server", cluster.info(leader)["raft_node_id"], "--yes")
            cluster.stop(leader, signal.SIGTERM)

    def restart():
        for server in list(cluster.processes):
            cluster.run("drain", cluster.info(server)["raft_node_id"])
            cluster.processes.pop(server).wait()
            cluster.join(server)
        cluster.run("wait")

    yield "grow from 1 to 3", lambda: grow(2, 3)
    yield "grow from 3 to 5", lambda: grow(4, 5)
    yield "replace the leader", lambda: replace(cluster.leader())
    yield "replace a follower", lambda: replace(next(server for server in cluster.processes if server != cluster.leader()))
    yield "shrink to 3", shrink
    yield "restart one by one", restart


def main():
    parser = argument_parser(__doc__, 18100)
    parser.add_argument("--preload-mb", type=int, default=0)
    args = parser.parse_args()
    with Cluster(args.pontoon, args.port) as cluster:
        cluster.start(1)
        store_megabytes(args.port + 1, args.preload_mb)
        clients = [Client(number, cluster) for number in range(CLIENTS)]
        [client.start() for client in clients]
        print_header("stage", "seconds", "acknowledged", "unknown", "longest request, ms")
        for name, run in stages(cluster):
            before = [(len(client.acknowledged), len(client.unknown)) for client in clients]
            for client in clients:
                client.pause_max = 0
            began = time.monotonic()
            run()
            took = time.monotonic() - began
            acknowledged = sum(len(client.acknowledged) - count for client, (count, _) in zip(clients, before))
            unknown = sum(len(client.unknown) - count for client, (_, count) in zip(clients, before))
            pause = max(client.pause_max for client in clients)
            print_row(name, f"{took:.1f}", f"{acknowledged:,}", unknown, f"{pause * 1000:,.0f}")
        for client in clients:
            client.stopped = True
        [client.join() for client in clients]
        lost, doubled, reordered = check(clients, cluster.ports()[0])
        print()
        print_header("lost", "doubled", "out of order")
        print_row(lost, doubled, reordered)
        return 1 if lost or doubled or reordered else 0


if __name__ == "__main__":
    raise SystemExit(main())
