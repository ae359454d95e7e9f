"""Increments a counter over TLS until stdin ends: counter.py HOST ADDRESS CA_FILE

Like most libraries, it reconnects and resends a request when its connection closes. Fails on any error reply, and unless
every reply is exactly one more than the previous one.
"""

import os
import select
import ssl
import sys

from cluster import Connection

PAUSE_SECONDS = 0.005

host, address, ca_file = sys.argv[1:]


def connect():
    connection = Connection(6379, address)
    connection.socket = ssl.create_default_context(cafile=ca_file).wrap_socket(connection.socket, server_hostname=host)
    connection.replies = connection.socket.makefile("rb")
    connection.call("AUTH", os.environ["REDISCLI_AUTH"])
    return connection


def increment(connection):
    """Returns the reply, which is empty if the connection has closed."""
    try:
        connection.socket.sendall(b"INCR counter\r\n")
        return connection.replies.readline()
    except (ConnectionError, ssl.SSLEOFError):
        return b""


connection, count, reconnects = connect(), 0, 0
print("writing", flush=True)
while not select.select([sys.stdin], [], [], PAUSE_SECONDS)[0]:
    while not (reply := increment(connection)):
        connection, reconnects = connect(), reconnects + 1
    count += 1
    assert reply == b":%d\r\n" % count, (count, reply)
print(count, reconnects)
