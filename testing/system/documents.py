#!/usr/bin/env python3
"""Runs redis-py's own tests of JSON in both protocols, on a follower and through the proxy.

Then runs Crawlee, LangChain's cache and redis-om through the proxy, while each server is killed in turn.
"""

from concurrent.futures import ThreadPoolExecutor

from cluster import PATIENT, Cluster, argument_parser, install, run_client, wait_for

parser = argument_parser(__doc__, 17000)
parser.add_argument("--short", action="store_true", help="only the tests of redis-py, and only through the proxy")
options = parser.parse_args()

install("redis-py-suite", *([] if options.short else ["python-documents"]))
with Cluster(options.pontoon, options.port, *PATIENT) as cluster, ThreadPoolExecutor(1) as background:
    cluster.up()
    follower = cluster.port + cluster.leader() % 3 + 1
    for port in [cluster.port] if options.short else [cluster.port, follower]:
        for protocol in 2, 3:
            run_client("redis-py-suite", "redis_py_json.py", port, protocol)
    if not options.short:
        # The libraries work for as long as this file exists.
        marker = cluster.directory / "working"
        client = background.submit(run_client, "python-documents", "json_libraries.py", cluster.port, marker)
        try:
            wait_for("the libraries", lambda: marker.exists() or client.done())
            cluster.kill_each_in_turn()
        finally:
            marker.unlink(missing_ok=True)
        client.result()
