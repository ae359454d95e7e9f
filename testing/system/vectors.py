"""Helpers for the tests and benchmarks of large search indexes."""

import itertools
import random
from pathlib import Path

from cluster import Connection, encode, eventually

DIMENSIONS = 768
VECTOR_BYTES = 4 * DIMENSIONS
VECTOR_FIELD = f"embedding VECTOR FLAT 6 TYPE FLOAT32 DIM {DIMENSIONS} DISTANCE_METRIC L2"
# Maps a random byte to the sign and exponent of a float between -2 and 2.
EXPONENTS = bytes(byte & 0x81 | 0x3E for byte in range(256))


def vector(seed, dimensions=DIMENSIONS):
    floats = bytearray(random.Random(seed).randbytes(4 * dimensions))
    floats[3::4] = floats[3::4].translate(EXPONENTS)
    return bytes(floats)


def knn(index, target, among="*", dimensions=DIMENSIONS):
    """Returns the query for the keys of the ten vectors that are nearest to `vector(target)`."""
    query = f"{among}=>[KNN 10 @embedding $target AS distance]"
    return ["FT.SEARCH", index, query, "NOCONTENT", "SORTBY", "distance", "PARAMS", 2, "target", vector(target, dimensions), "DIALECT", 2]


def pipelined(connection, commands, in_flight=500):
    """Sends the commands in batches, and returns all replies."""
    commands, replies = iter(commands), []
    while batch := list(itertools.islice(commands, in_flight)):
        connection.socket.sendall(b"".join(map(encode, batch)))
        replies += [connection.read() for _ in batch]
    return replies


def memory_bytes(pid, figure="VmRSS"):
    return int(Path(f"/proc/{pid}/status").read_text().partition(f"{figure}:")[2].split()[0]) << 10


def start(cluster):
    """Starts the only server, and returns a connection to it once it supports search."""
    cluster.start(1)
    eventually(lambda: cluster.call(1, "FT._LIST"))
    return Connection(cluster.port + 1)
