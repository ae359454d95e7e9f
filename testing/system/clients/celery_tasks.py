"""Works through a Celery queue while servers die: python3 celery_tasks.py PORT [WORKER_PORT]. Every task runs once."""

import contextlib
import os
import subprocess
import sys
import time

import redis
from celery import Celery, chord

from job_numbers import job_numbers

IDLE_SECONDS_MAX = 60
URL = f"redis://127.0.0.1:{os.environ.get('WORKER_PORT') or sys.argv[1]}/1"

app = Celery("celery_tasks", broker=URL, backend=URL)
# The proxy closes a subscriber that may have missed messages. Then the worker would drop all of its connections, even
# one that is about to get a task. The worker therefore runs without subscriptions.
app.conf.worker_enable_remote_control = False
# On a busy machine, a call may take longer than the default of 5 seconds.
client = redis.Redis.from_url(URL, socket_timeout=None)


@app.task(ignore_result=True)
def finish(task):
    client.rpush("finished", task)


@app.task
def total(numbers):
    return sum(numbers)


def wait_for_worker(tasks):
    """Waits until all tasks have run, or the worker makes no more progress."""
    last, idle_since = 0, time.monotonic()
    while (last < tasks or client.llen("celery") > 0) and time.monotonic() < idle_since + IDLE_SECONDS_MAX:
        time.sleep(0.5)
        if (finished := client.llen("finished")) > last:
            last, idle_since = finished, time.monotonic()


@contextlib.contextmanager
def worker(port):
    """Runs a worker until the end of the `with` block."""
    command = [sys.executable, "-m", "celery", "-q", "-A", "celery_tasks", "worker", "-c", "2", "-l", "ERROR"]
    command += ["--without-gossip", "--without-mingle"]
    environment = {**os.environ, "WORKER_PORT": port, "PYTHONWARNINGS": "ignore"}
    process = subprocess.Popen(command, cwd=os.path.dirname(os.path.abspath(__file__)), env=environment)
    try:
        yield
    finally:
        process.terminate()
        process.wait()


def main():
    with worker(sys.argv[-1]):
        tasks = 0
        for task in job_numbers(0.005):
            finish.apply_async([task], retry=False)
            tasks += 1
        wait_for_worker(tasks)
        finished = sorted(map(int, client.lrange("finished", 0, -1)))
        assert finished == list(range(tasks)), f"{len(finished)} runs of {len(set(finished))} tasks"
        assert chord(total.s([number]) for number in range(10))(total.s()).get(timeout=IDLE_SECONDS_MAX) == 45
        print(f"Celery: each of {tasks} tasks ran once, and a chord ran")


if __name__ == "__main__":
    main()
