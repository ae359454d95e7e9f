"""The Huey and Django side of an application instance in test_undo_applications.py: undo_huey_django.py PORT JOURNAL.

Each line of stdin is a JSON array with an operation and its arguments, and gets one line of JSON in reply.
"""

import datetime
import functools
import json
import sys

import django
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache
from huey import RedisHuey

port, journal = sys.argv[1:]
# On a busy machine, a call may take longer than the default of 5 seconds.
URL = f"redis://127.0.0.1:{port}?socket_timeout=60"
DAY = datetime.timedelta(days=1)

settings.configure(CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": URL}})
django.setup()


def run(job):
    with open(journal, "a") as file:
        file.write(f"huey {job}\n")


@functools.cache
def queue(name):
    huey = RedisHuey(name, url=URL, utc=False)
    return huey, huey.task()(run)


def enqueue(name, jobs):
    return [f"huey {queue(name)[1](job).id}" for job in jobs]


def schedule(name, jobs, delay=datetime.timedelta()):
    """Puts tasks on the schedule, as a worker does if they aren't due when it takes them."""
    huey, task = queue(name)
    tasks = [task.s(job, eta=datetime.datetime.now() + delay) for job in jobs]
    for scheduled in tasks:
        huey.add_schedule(scheduled)
    return [f"huey {scheduled.id}" for scheduled in tasks]


def postpone(name, jobs):
    return schedule(name, jobs, DAY)


def promote(name):
    huey, _ = queue(name)
    for task in huey.read_schedule(datetime.datetime.now() + 2 * DAY):
        task.eta = None
        huey.enqueue(task)


def backlog(name):
    huey, _ = queue(name)
    return huey.pending_count() + huey.scheduled_count()


def work(name):
    queue(name)[0].create_consumer(periodic=False).start()


def order_ids(count):
    cache.add("order-id", 0, None)
    return [f"order {cache.incr('order-id')}" for _ in range(count)]


def log_in(cart):
    session = SessionStore()
    session["cart"] = cart
    session.create()
    return session.session_key


def log_out(key):
    SessionStore(key).flush()


def set_cart(key, cart):
    session = SessionStore(key)
    session["cart"] = cart
    session.save()


def cart(key):
    return SessionStore(key).get("cart")


for line in sys.stdin:
    operation, *arguments = json.loads(line)
    print(json.dumps(globals()[operation](*arguments)), flush=True)
