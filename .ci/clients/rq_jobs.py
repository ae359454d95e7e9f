"""Works through an RQ queue while servers die: python3 rq_jobs.py PORT PORT PORT.

Every job runs. If a worker's own connection breaks between a job's removal from the queue and its start, the job is
interrupted. RQ keeps such a job, but takes minutes to notice it. So this script requeues it, as an operator would.
"""

import sys
import threading
import time

import redis
from rq import Queue, SimpleWorker, timeouts

PORTS = [int(port) for port in sys.argv[1:]]
JOBS = 2000
KILLS = 3
IDLE_SECONDS_MAX = 60
FINISHED = set()


def work(job):
    FINISHED.add(job)


class ThreadWorker(SimpleWorker):
    """Signals belong to the main thread."""

    death_penalty_class = timeouts.TimerDeathPenalty

    def _install_signal_handlers(self):
        pass


def run_worker(port):
    while True:
        try:
            connection = redis.Redis(port=port)
            ThreadWorker([Queue("jobs", connection=connection)], connection=connection).work(logging_level="ERROR")
        except Exception:  # A supervisor would start it again.
            time.sleep(0.5)


def eventually(attempt):
    """Repeats a call that may fail while there is no leader."""
    while True:
        try:
            return attempt()
        except redis.RedisError:
            time.sleep(0.1)


def wait_for_workers(queue, finished):
    """Waits until all jobs have run, or the workers make no more progress."""
    last, idle_since = 0, time.monotonic()
    while len(finished) < JOBS:
        time.sleep(0.5)
        if len(finished) > last:
            last, idle_since = len(finished), time.monotonic()
        idle_seconds_max = 5 if eventually(queue.is_empty) else IDLE_SECONDS_MAX
        if time.monotonic() > idle_since + idle_seconds_max:
            break


def interrupted(queue, finished):
    """Jobs that a worker took, but never ran."""
    lists = [queue.intermediate_queue, queue.started_job_registry, queue.failed_job_registry]
    taken = [job for jobs in lists for job in eventually(jobs.get_job_ids)]
    return {int(job.removeprefix("job-")) for job in taken} - finished


def main():
    import rq_jobs  # RQ finds jobs by the name of their module.

    workers = PORTS[1:]
    for port in workers:
        threading.Thread(target=run_worker, args=(port,), daemon=True).start()
    jobs = Queue("jobs", connection=redis.Redis(port=PORTS[0]))
    for job in range(JOBS):
        # The job's id makes this repeatable.
        eventually(lambda: jobs.enqueue(rq_jobs.work, job, job_id=f"job-{job}"))
        time.sleep(0.005)
    wait_for_workers(jobs, rq_jobs.FINISHED)
    kept = interrupted(jobs, rq_jobs.FINISHED)
    assert len(kept) <= KILLS * len(workers), f"interrupted: {kept}"
    for job in kept:
        eventually(lambda: jobs.enqueue_job(jobs.fetch_job(f"job-{job}")))
    wait_for_workers(jobs, rq_jobs.FINISHED)
    lost = sorted(set(range(JOBS)) - rq_jobs.FINISHED)
    assert not lost, f"lost: {lost}"
    print(f"RQ: {JOBS} jobs ran, {len(kept)} of them after an interruption")


if __name__ == "__main__":
    main()
