"""Checks that a search index four times the size of --memory-bytes works, before and after a `kill -9`.

Every query has a known answer, and the server's memory must stay below half of the index's size.
"""

import pytest

from cluster import PATIENT, progress
from vectors import VECTOR_BYTES, VECTOR_FIELD, knn, memory_bytes, pipelined, start, vector

MEMORY_BYTES = 256 << 20
GROUPS = 100


def check(cluster, connection, count):
    """Queries an index of the documents from 0 to `count` - 1."""

    def expect(title, command, *expected):
        reply = connection.call(*command)
        assert reply[: len(expected)] == [str(word).encode() for word in expected], title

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


@pytest.mark.nightly
def test_large_index(new_cluster):
    count = 4 * MEMORY_BYTES // VECTOR_BYTES + GROUPS + 1
    cluster = new_cluster("--memory-bytes", MEMORY_BYTES, *PATIENT)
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
