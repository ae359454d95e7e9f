"""Runs real applications on three servers: BullMQ, RQ, Celery, Sidekiq, Django's cache, socket.io, huey and redis-om.

Meanwhile, each server is killed in turn. Through the proxy, no call may fail, and each job must run exactly once.
"""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import run_client
from harness import both_forms

# The tool that each application's script needs.
WITH_KILLS = {
    "django_cache.py": "python-applications",
    "bullmq.js": "node-applications",
    "sidekiq_jobs.rb": "sidekiq",
    "rq_jobs.py": "python-applications",
    "celery_tasks.py": "python-applications",
}


@pytest.mark.tools("node-applications")
@both_forms(long=[pytest.mark.release, pytest.mark.tools(*WITH_KILLS.values())])
def test_applications(cluster, short):
    cluster.up()
    run_client("node-applications", "socket_io.js", *cluster.ports())
    if short:
        # With a debug build, this is enough to outlast the kills.
        os.environ["PONTOON_CI_JOBS"] = "600"
    else:
        run_client("python-applications", "expiring_fields.py", cluster.port)
    with ThreadPoolExecutor(1) as background:
        for script in ["bullmq.js"] if short else WITH_KILLS:
            kills = background.submit(cluster.kill_each_in_turn)
            run_client(WITH_KILLS[script], script, cluster.port)
            kills.result()
