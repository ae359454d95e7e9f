"""Fills or drains an RQ queue: python3 rq_full.py PORT add|stall|drain JOBS.

`stall` expects that there is no room: a worker then can't register, and must leave all jobs in the queue.
"""

import sys

import redis
from rq import Queue, SimpleWorker

port, action, jobs = int(sys.argv[1]), sys.argv[2], int(sys.argv[3])
queue = Queue("full", connection=redis.Redis(port=port, socket_timeout=60))


def work():
    SimpleWorker([queue], connection=queue.connection).work(burst=True, logging_level="ERROR")


if action == "add":
    queue.enqueue_many([Queue.prepare_data("math.sqrt", [job]) for job in range(jobs)])
elif action == "stall":
    try:
        work()
        sys.exit("the worker has started without room, so docs/caches.md is out of date")
    except redis.ResponseError as error:
        assert isinstance(error, redis.OutOfMemoryError) or "DISKFULL" in str(error), error
    assert queue.count == jobs
else:
    work()
    assert (queue.count, queue.finished_job_registry.count) == (0, jobs)
