#!/usr/bin/env python3
"""Checks that a search index four times the size of --memory-bytes works, before and after a `kill -9`.

Every query has a known answer, and the server's memory must stay below half of the index's size.
"""

import itertools
import random
import time
from pathlib import Path

from cluster import PATIENT, Cluster, Connection, argument_parser, encode, eventually, progress

MEMORY_BYTES = 256 << 20
DIMENSIONS = 768
VECTOR_BYTES = 4 * DIMENSIONS
VECTOR_FIELD = f"embedding VECTOR FLAT 6 TYPE FLOAT32 DIM {DIMENSIONS} DISTANCE_METRIC L2"
GROUPS = 100
# Maps a random byte to the sign and exponent of a float between -2 and 2.
EXPONENTS = bytes(byte & 0x81 | 0x3E for byte in range(256))


def vector(seed):
    floats = bytearray(random.Random(seed).randbytes(VECTOR_BYTES))
    floats[3::4] = floats[3::4].translate(EXPONENTS)
    return bytes(floats)


def knn(index, target, among="*"):
    """Returns the query for the keys of the ten vectors that are nearest to `vector(target)`."""
    query = f"{among}=>[KNN 10 @embedding $target AS distance]"
    return ["FT.SEARCH", index, query, "NOCONTENT", "SORTBY", "distance", "PARAMS", 2, "target", vector(target), "DIALECT", 2]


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


def check(cluster, connection, count):
    """Queries an index of the documents from 0 to `count` - 1."""

    def expect(title, command, *expected):
        started = time.monotonic()
        reply = connection.call(*command)
        progress(f"  {title}: {time.monotonic() - started:.3f} s")
        assert reply[: len(expected)] == [str(word).encode() for word in expected], (reply, expected)

    search = lambda query: ["FT.SEARCH", "large", query, "NOCONTENT", "SORTBY", "number", "DESC"]
    last, group = count - 1, range(7, count, GROUPS)
    expect("all documents, sorted", search("*"), count, f"doc:{last}")
    expect("a tag", search("@group:{g7}"), len(group), f"doc:{group[-1]}")
    expect("a word and a range", search("@body:word7 @number:[0 500]"), 5, "doc:407", "doc:307")
    expect("KNN within a tag", knn("large", group[-1], "@group:{g7}"), 10, f"doc:{group[-1]}")
    for target in (last, 0):
        expect("KNN of all vectors", knn("large", target), 10, f"doc:{target}")
    peak = memory_bytes(cluster.processes[1].pid, "VmHWM")
    progress(f"  peak memory: {peak >> 20} MiB")
    assert peak <= 2 * MEMORY_BYTES, "the server has used more than twice --memory-bytes"


def main():
    parser = argument_parser(__doc__, port=18740)
    parser.add_argument("--short", action="store_true", help="a tiny index: shows only that this script works")
    options = parser.parse_args()
    count = 1_200 if options.short else 4 * MEMORY_BYTES // VECTOR_BYTES + GROUPS + 1
    with Cluster(options.pontoon, options.port, "--memory-bytes", MEMORY_BYTES, *PATIENT) as cluster:
        connection = start(cluster)
        connection.call(*f"FT.CREATE large PREFIX 1 doc: SCHEMA group TAG number NUMERIC body TEXT {VECTOR_FIELD}".split())
        progress(f"indexing {count:,} documents with {count * VECTOR_BYTES >> 20} MiB of vectors")
        fields = lambda n: ["group", f"g{n % GROUPS}", "number", n, "body", f"common word{n % GROUPS}", "embedding", vector(n)]
        pipelined(connection, (["HSET", f"doc:{n}", *fields(n)] for n in range(count)))
        check(cluster, connection, count)
        progress("deleting some documents, and killing the server")
        connection.call("DEL", *(f"doc:{n}" for n in range(count - GROUPS, count)))
        cluster.stop(1)
        check(cluster, start(cluster), count - GROUPS)


if __name__ == "__main__":
    main()
