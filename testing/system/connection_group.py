"""Many clients that act at the same moment."""

import resource
import selectors
import socket
import time

from cluster import encode

SECONDS_MAX = 300


class ConnectionGroup:
    def __init__(self, port, count):
        hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
        self.sockets = [socket.create_connection(("127.0.0.1", port)) for _ in range(count)]
        self.exchange(encode(["PING"]), b"+PONG\r\n")

    def exchange(self, request, expected, halfway=None):
        """Sends `request` from every client, and checks that each receives exactly `expected`.

        Calls `halfway` once, when a part of the replies has arrived.
        """
        deadline, total, buffer = time.monotonic() + SECONDS_MAX, 0, memoryview(bytearray(1 << 18))
        with selectors.DefaultSelector() as selector:
            for client in self.sockets:
                client.setblocking(False)
                selector.register(client, selectors.EVENT_READ | selectors.EVENT_WRITE, {"unsent": memoryview(request), "received": 0})
            while selector.get_map():
                assert time.monotonic() < deadline, f"{len(selector.get_map())} clients are still waiting"
                for (client, _, _, own), events in selector.select(1):
                    if events & selectors.EVENT_READ:
                        part = buffer[: client.recv_into(buffer)]
                        assert part and expected.startswith(part, own["received"]), f"after {own['received']} bytes: {bytes(part[:200])}"
                        own["received"] += len(part)
                        total += len(part)
                        if own["received"] == len(expected):
                            selector.unregister(client)
                    elif own["unsent"]:
                        own["unsent"] = own["unsent"][client.send(own["unsent"]) :]
                    else:
                        selector.modify(client, selectors.EVENT_READ, own)
                    if halfway and total > len(expected) * len(self.sockets) / 10:
                        halfway()
                        halfway = None
