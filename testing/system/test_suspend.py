"""Tests a server whose machine has been asleep."""

import time

from cluster import preload, wait_for


def test_keys_expire_during_a_suspend(cluster):
    resumed, now = cluster.directory / "resumed", int(time.time())
    cluster.start(1, env={**preload("suspend"), "RESUMED_FILE": str(resumed)})
    wait_for("the first write", lambda: cluster.call(1, "SET", "short", 1, "EXAT", now + 1800))
    cluster.call(1, "SET", "long", 1, "EXAT", now + 7200)
    resumed.touch()
    wait_for("the expiry", lambda: cluster.call(1, "EXISTS", "short") == b"0")
    assert int(cluster.call(1, "EXPIRETIME", "long")) == now + 7200
    assert int(cluster.call(1, "TIME")[0]) >= now + 3599
