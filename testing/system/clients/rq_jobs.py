"""Works through an RQ queue while servers die: python3 rq_jobs.py PORT [WORKER_PORT...]. Every job runs once."""

import sys
import threading
import time

import redis
from rq import Queue, SimpleWorker, timeouts

from job_numbers import job_numbers

WORKER_PORTS = sys.argv[2:] or [sys.argv[1]] * 2
IDLE_SECONDS_MAX = 60
FINISHED = []


def work(job):
    FINISHED.append(job)


class ThreadWorker(SimpleWorker):
    """Installs no signal handlers, because only the main thread can."""

    death_penalty_class = timeouts.TimerDeathPenalty

    def _install_signal_handlers(self):
        pass


def connect(port):
    # On a busy machine, a call may take longer than the default of 5 seconds.
    return Queue("jobs", connection=redis.Redis(port=int(port), socket_timeout=None))


def run_worker(port):
    queue = connect(port)
    ThreadWorker([queue], connection=queue.connection).work(logging_level="ERROR")


def wait_for_workers(queue, jobs, finished):
    """Waits until all jobs have run, or the workers make no more progress."""
    last, idle_since = 0, time.monotonic()
    while (len(finished) < jobs or not queue.is_empty()) and time.monotonic() < idle_since + IDLE_SECONDS_MAX:
        time.sleep(0.5)
        if len(finished) > last:
            last, idle_since = len(finished), time.monotonic()


def main():
    import rq_jobs  # RQ finds jobs by the name of their module.

    for port in WORKER_PORTS:
        threading.Thread(target=run_worker, args=[port], daemon=True).start()
    queue = connect(sys.argv[1])
    jobs = len([queue.enqueue(rq_jobs.work, job) for job in job_numbers(0.005)])
    wait_for_workers(queue, jobs, rq_jobs.FINISHED)
    assert sorted(rq_jobs.FINISHED) == list(range(jobs)), f"{len(rq_jobs.FINISHED)} runs of {len(set(rq_jobs.FINISHED))} jobs"
    print(f"RQ: each of {jobs} jobs ran once")


if __name__ == "__main__":
    main()
