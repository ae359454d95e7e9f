"""Kills each server in turn with SIGKILL: python3 kill_servers.py PORT PORT PORT. `pontoon up` restarts them.

So the leader dies at least once, and so does the server that the proxy uses.
"""

import os
import signal
import socket
import sys
import time

PORTS = [int(port) for port in sys.argv[1:]]


def info(port):
    try:
        with socket.create_connection(("127.0.0.1", port), 2) as client:
            client.sendall(b"INFO\r\nQUIT\r\n")
            text = b"".join(iter(lambda: client.recv(65536), b"")).decode()
    except OSError:
        return {}
    return dict(line.split(":", 1) for line in text.split("\r\n") if ":" in line)


for victim in PORTS:
    time.sleep(2)
    # The last victim must be back, so that a majority stays.
    while True:
        servers = {port: info(port) for port in PORTS}
        if sorted(fields.get("raft_role", "") for fields in servers.values()) == ["follower", "follower", "leader"]:
            break
        time.sleep(0.1)
    os.kill(int(servers[victim]["process_id"]), signal.SIGKILL)
