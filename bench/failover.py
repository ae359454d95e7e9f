#!/usr/bin/env python3
"""Counts acknowledged writes that a failover loses: Pontoon's, and those of a Redis primary with a replica.

Six clients push jobs to a list. Then the leader, or the primary, is killed with SIGKILL. For Redis, the replica
becomes the new primary, as Sentinel would do it.

    cargo build --profile dist && bench/failover.py --rounds 5
"""

import os
import signal
import subprocess
import tempfile
import threading
import time

from support import Connection, argument_parser, eventually, info

CLIENTS = 6


def push(ports, client, acknowledged, stop):
    """Pushes jobs, each once, and notes those that were acknowledged."""
    job = 0
    connection = eventually(lambda: Connection(ports[client % len(ports)]))
    while not stop.is_set():
        job += 1
        try:
            connection.call("RPUSH", "jobs", f"{client}:{job}")
            acknowledged.append(f"{client}:{job}")
        except OSError:
            return


def lost(ports, kill):
    """Pushes for two seconds, kills a server, and returns how many acknowledged jobs there were and are lost."""
    stop, acknowledged = threading.Event(), []
    clients = [threading.Thread(target=push, args=(ports, client, acknowledged, stop)) for client in range(CLIENTS)]
    [client.start() for client in clients]
    time.sleep(2)
    survivor = kill()
    time.sleep(0.2)
    stop.set()
    [client.join() for client in clients]
    jobs = eventually(lambda: Connection(survivor).call("LRANGE", "jobs", 0, -1))
    return len(acknowledged), len(set(acknowledged) - {job.decode() for job in jobs})


def with_pontoon(binary, port, folder):
    command = [binary, "up", "--no-restart", "--dir", folder, "--port", str(port)]
    up = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    ports = [port, port + 1, port + 2]

    def kill():
        leader = next(port for port in ports if info(port)["raft_role"] == "leader")
        os.kill(int(info(leader)["process_id"]), signal.SIGKILL)
        return next(port for port in ports if port != leader)

    try:
        eventually(lambda: Connection(port).call("SET", "ready", "yes"))
        return lost(ports, kill)
    finally:
        up.terminate()
        up.wait()


def with_redis(port, folder):
    options = ["--appendonly", "yes", "--appendfsync", "everysec", "--repl-diskless-sync-delay", "0"]

    def start(port, *more):
        os.makedirs(f"{folder}/{port}")
        command = ["redis-server", "--port", str(port), "--dir", f"{folder}/{port}", *options, *more]
        return subprocess.Popen(command, stdout=subprocess.DEVNULL)

    servers = [start(port), start(port + 1, "--replicaof", "127.0.0.1", str(port))]

    def kill():
        servers[0].kill()
        Connection(port + 1).call("REPLICAOF", "NO", "ONE")
        return port + 1

    try:
        while b"master_link_status:up" not in eventually(lambda: Connection(port + 1).call("INFO", "replication")):
            time.sleep(0.1)
        return lost([port], kill)
    finally:
        [server.kill() for server in servers]
        [server.wait() for server in servers]


def main():
    parser = argument_parser(__doc__, 18001)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    for name, measure in [
        ("Pontoon", lambda folder: with_pontoon(options.pontoon, options.port, folder)),
        ("Redis with a replica", lambda folder: with_redis(options.port + 500, folder)),
    ]:
        pushed = missing = 0
        for _ in range(options.rounds):
            with tempfile.TemporaryDirectory() as folder:
                acknowledged, gone = measure(folder)
                pushed, missing = pushed + acknowledged, missing + gone
        print(f"{name}: {options.rounds} failovers, {pushed} acknowledged jobs, {missing} lost")


if __name__ == "__main__":
    main()
