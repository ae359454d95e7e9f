"""Appends unique tokens to lists until stdin ends, and never retries a write: load.py PORT KEY...

Then compares the lists with the replies. Fails on any error, and on any lost or duplicated write.
"""

import collections
import itertools
import os
import sys
import threading
import time

from cluster import Connection

CLIENTS = 4
PAUSE_SECONDS = 0.02

port, keys = int(sys.argv[1]), sys.argv[2:]
acknowledged, errors, latencies, stopping = set(), [], [], threading.Event()


def connect():
    return Connection(port, password=os.environ["REDISCLI_AUTH"])


def write(client, connection):
    for number in itertools.count():
        token, began = f"{client}:{number}", time.monotonic()
        try:
            connection.call("RPUSH", keys[(client + number) % len(keys)], token)
            acknowledged.add(token)
        except OSError as error:
            errors.append(error)
            print(token, error, file=sys.stderr)
        latencies.append(time.monotonic() - began)
        if stopping.wait(PAUSE_SECONDS):
            return


threads = [threading.Thread(target=write, args=(client, connect())) for client in range(CLIENTS)]
for thread in threads:
    thread.start()
print("writing", flush=True)
sys.stdin.read()
stopping.set()
for thread in threads:
    thread.join()
stored = collections.Counter(token.decode() for key in keys for token in connect().call("LRANGE", key, 0, -1))
lost, twice = len(acknowledged - stored.keys()), stored.total() - len(stored)
print(f"{len(acknowledged)} writes: {len(errors)} errors, {lost} lost, {twice} twice, longest pause {max(latencies):.1f} s")
sys.exit(bool(errors or lost or twice or not acknowledged))
