"""Works through a Dramatiq queue while servers die: python3 dramatiq_jobs.py PROXY_PORT. Every job runs once."""

import sys

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from job_numbers import job_numbers

# Dramatiq's maintenance lists keys in a script. Run it on a tenth of the calls.
broker = RedisBroker(url=f"redis://127.0.0.1:{sys.argv[1]}/4?socket_timeout=60", maintenance_chance=100_000)


@dramatiq.actor(broker=broker)
def finish(job):
    broker.client.rpush("finished", job)


worker = dramatiq.Worker(broker, worker_threads=2)
worker.start()
jobs = len([finish.send(job) for job in job_numbers(0.005)])
broker.join(finish.queue_name, timeout=120_000)
worker.stop()
finished = sorted(map(int, broker.client.lrange("finished", 0, -1)))
assert finished == list(range(jobs)), f"{len(finished)} runs of {len(set(finished))} jobs"
print(f"Dramatiq: each of {jobs} jobs ran once")
