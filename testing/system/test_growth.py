"""A server joins by snapshot, and its data then grows fourfold, at the real thresholds of the state store.

The snapshot is stored in tables of 64 MiB. Values that compress well make compactions aim for much smaller tables, so
they have to merge tables of very different sizes. The old server leaves after the join, so that every write depends on
the new one.
"""

import os
import shutil

import pytest

from cluster import PATIENT, Connection, wait_for

SNAPSHOT_KEYS = 500_000
VALUE_BYTES, RANDOM_BYTES = 4096, 48
BATCH_KEYS = 500
# Each value is its part of the random bytes in ARGV[2], padded with zeros.
ADD = f"""local length = #ARGV[2] / {BATCH_KEYS}
for i = 0, {BATCH_KEYS - 1} do
    redis.call('SETRANGE', 'key:' .. ARGV[1] + i, {VALUE_BYTES} - length, ARGV[2]:sub(i * length + 1, (i + 1) * length))
end"""


def grow(cluster, server, first, end):
    connection = Connection(cluster.port + server)
    for number in range(first, end, BATCH_KEYS):
        connection.call("EVAL", ADD, 0, number, os.urandom(BATCH_KEYS * RANDOM_BYTES))
    assert int(connection.call("DBSIZE")) == end


@pytest.mark.nightly
def test_growth(new_cluster):
    cluster = new_cluster(*PATIENT, "--memory-bytes", "256MiB")
    cluster.start(1)
    cluster.run("wait")
    grow(cluster, 1, 0, SNAPSHOT_KEYS)

    cluster.join(2)
    wait_for("the snapshot", lambda: "snapshot installed" in cluster.log(2), 1800)
    cluster.check_replicas()
    cluster.call(1, "PONTOON", "REMOVE", 1)
    cluster.leader(among=[2])
    wait_for("the removal", lambda: len(cluster.call(2, "PONTOON", "MEMBERS")) == 1)
    cluster.stop(1)
    shutil.rmtree(cluster.directory / "1")

    for factor in range(1, 4):
        grow(cluster, 2, factor * SNAPSHOT_KEYS, (factor + 1) * SNAPSHOT_KEYS)
    connection = Connection(cluster.port + 2)
    assert all(len(connection.call("GET", f"key:{number}")) == VALUE_BYTES for number in range(0, 4 * SNAPSHOT_KEYS, 997))
