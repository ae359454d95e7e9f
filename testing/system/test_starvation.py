"""Checks that servers with hardly any CPU time still elect a leader. See the limitations in docs/internals/design/health.md."""

import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import eventually, progress


@pytest.mark.nightly
def test_election(cluster):
    cluster.bootstrap()
    leader, done = cluster.leader(), threading.Event()
    survivors = [server for server in cluster.servers() if server != leader]
    term = int(cluster.info(leader)["raft_term"])

    def starve(server):
        while not done.wait(0.002):
            with cluster.frozen(server):
                time.sleep(random.uniform(0.1, 0.3))

    with ThreadPoolExecutor() as threads:
        starving, started = threads.map(starve, survivors), time.monotonic()
        try:
            cluster.stop(leader)
            eventually(lambda: cluster.call(survivors[0], "SET", "elected", "yes"))
        finally:
            done.set()
        list(starving)
    progress(f"the failover took {time.monotonic() - started:.1f} s and {int(cluster.info(survivors[0])['raft_term']) - term} terms")
