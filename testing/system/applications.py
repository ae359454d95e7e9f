#!/usr/bin/env python3
"""Runs real applications on three servers: BullMQ, RQ, Celery, Sidekiq, Django's cache, socket.io, huey and redis-om.

Meanwhile, each server is killed in turn. Through the proxy, no call may fail, and each job must run exactly once.
"""

import os
from concurrent.futures import ThreadPoolExecutor

from cluster import PATIENT, Cluster, argument_parser, install, run_client

# The tool of each application, by script.
WITH_KILLS = {
    "django_cache.py": "python-applications",
    "bullmq.js": "node-applications",
    "sidekiq_jobs.rb": "sidekiq",
    "rq_jobs.py": "python-applications",
    "celery_tasks.py": "python-applications",
}

parser = argument_parser(__doc__, 17000)
parser.add_argument("--short", action="store_true", help="only socket.io and BullMQ, with fewer jobs, which still outlast the kills in a debug build")
options = parser.parse_args()
if options.short:
    os.environ["PONTOON_CI_JOBS"] = "600"
with_kills = {"bullmq.js": "node-applications"} if options.short else WITH_KILLS

install(*set(with_kills.values()))
with Cluster(options.pontoon, options.port, *PATIENT) as cluster, ThreadPoolExecutor(1) as background:
    cluster.up()
    run_client("node-applications", "socket_io.js", *cluster.ports())
    if not options.short:
        run_client("python-applications", "expiring_fields.py", cluster.port)
    for script, tool in with_kills.items():
        kills = background.submit(cluster.kill_each_in_turn)
        run_client(tool, script, cluster.port)
        kills.result()
