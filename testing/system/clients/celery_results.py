"""Awaits Celery results: python3 celery_results.py PORT WORKER_PORT groups|unawaited|prompted.

Celery subscribes to a result's channel without awaiting the confirmation, and then reads the result's key once.
It misses a result that is published after that read, but before the subscription takes effect.
"""

import sys

from celery import group

from celery_tasks import IDLE_SECONDS_MAX, total, worker

GROUPS, GROUP_TASKS = 20, 50
UNAWAITED_TASKS = 4000


def groups():
    """Celery changes its subscriptions three times for each task of a group."""
    for number in range(GROUPS):
        result = group(total.s([number, task]) for task in range(GROUP_TASKS))()
        assert result.get(timeout=IDLE_SECONDS_MAX) == [number + task for task in range(GROUP_TASKS)]
    print(f"Celery: all {GROUPS} groups returned")


def unawaited():
    """Each unawaited task leaves two subscription changes, which must not pile up ahead of a later one."""
    for task in range(UNAWAITED_TASKS):
        total.apply_async([[task]], queue="without-worker")
    assert total.delay([1, 2]).get(timeout=IDLE_SECONDS_MAX) == 3
    print(f"Celery: a result arrived after {UNAWAITED_TASKS} unawaited tasks")


def prompted():
    """Waits for a line of input, so that the caller can start a failover first."""
    input()
    assert total.delay([1, 2]).get(timeout=IDLE_SECONDS_MAX) == 3


with worker(sys.argv[2]):
    # A worker that is still starting would be too slow for a race.
    assert total.delay([]).get(timeout=IDLE_SECONDS_MAX) == 0
    print("Celery: the worker is ready", flush=True)
    {"groups": groups, "unawaited": unawaited, "prompted": prompted}[sys.argv[3]]()
