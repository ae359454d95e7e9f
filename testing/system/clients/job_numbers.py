"""Decides how long an application runs."""

import itertools
import os
import time


def job_numbers(pause_seconds):
    """Yields 0, 1, 2... up to $PONTOON_CI_JOBS, or else until the file $PONTOON_CI_UNTIL exists."""
    until, count = os.environ.get("PONTOON_CI_UNTIL"), int(os.environ.get("PONTOON_CI_JOBS", 2000))
    for number in itertools.count():
        if os.path.exists(until) if until else number == count:
            return
        yield number
        time.sleep(float(os.environ.get("PONTOON_CI_PAUSE", pause_seconds)))
