"""Runs redis-py's own JSON tests with RESP3 through the proxy.

The long form repeats them with RESP2 and on a follower, and then runs Crawlee, LangChain's cache and redis-om while servers are killed.
"""

import pytest

from cluster import run_client
from harness import both_forms


@pytest.mark.tools("redis-py-suite")
@both_forms(long=[pytest.mark.nightly, pytest.mark.tools("python-documents")])
def test_documents(cluster, short):
    cluster.up()
    follower = cluster.port + cluster.leader() % 3 + 1
    for port in [cluster.port] if short else [cluster.port, follower]:
        for protocol in [3] if short else [2, 3]:
            run_client("redis-py-suite", "redis_py_json.py", port, protocol)
    if not short:
        cluster.run_client_with_kills("python-documents", "json_libraries.py")
