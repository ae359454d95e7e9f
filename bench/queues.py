#!/usr/bin/env python3
"""Measures BullMQ and RQ on three Pontoon servers, and on one redis-server that fsyncs each write.

Each job is added, taken by a worker and finished. The jobs themselves do nothing.

    .ci/install redis node-applications python-applications
    cargo build --profile dist && target/tools/python-applications/bin/python bench/queues.py
"""

import multiprocessing
import os
import subprocess
import time

import redis
import rq
from support import Connection, argument_parser, both_systems, compare

BULLMQ_JOBS = 10_000
RQ_JOBS, RQ_WORKERS = 1_000, 4


def bullmq_rate(port):
    environment = {**os.environ, "NODE_PATH": "target/tools/node-applications/node_modules"}
    seconds = subprocess.check_output(["node", "bench/bullmq.js", str(port), str(BULLMQ_JOBS)], env=environment)
    return BULLMQ_JOBS / float(seconds)


def rq_work(port):
    rq.SimpleWorker(["jobs"], connection=redis.Redis(port=port)).work(burst=True, logging_level="ERROR")


def rq_rate(port):
    queue, started = rq.Queue("jobs", connection=redis.Redis(port=port)), time.monotonic()
    for _ in range(RQ_JOBS):
        queue.enqueue("os.getpid")
    workers = [multiprocessing.Process(target=rq_work, args=(port,)) for _ in range(RQ_WORKERS)]
    [worker.start() for worker in workers]
    [worker.join() for worker in workers]
    assert queue.finished_job_registry.count == RQ_JOBS
    return RQ_JOBS / (time.monotonic() - started)


def measure(port):
    Connection(port).call("FLUSHALL")
    return {"BullMQ, 50 jobs at a time": bullmq_rate(port), f"RQ, {RQ_WORKERS} workers": rq_rate(port)}


def main():
    with both_systems(argument_parser(__doc__, 17901).parse_args()) as systems:
        compare(systems, 3, measure)


if __name__ == "__main__":
    main()
