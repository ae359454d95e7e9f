"""Uses Django's cache and sessions while servers die: python3 django_cache.py PROXY_PORT.

No call fails and no session is lost, with the backend of Django and with that of django-redis.
"""

import sys

import django
from django.conf import settings
from django.core.cache import caches

from job_numbers import job_numbers

# On a busy machine, a call may take longer than the default of 5 seconds.
URL = f"redis://127.0.0.1:{sys.argv[1]}/3?socket_timeout=60"

settings.configure(
    CACHES={
        "django": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": URL, "KEY_PREFIX": "a"},
        "django_redis": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": URL, "KEY_PREFIX": "b"},
    },
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
)
django.setup()


def check_calls(cache):
    cache.clear()
    assert cache.add("a", {"text": "héllo"}, 60) and not cache.add("a", 1)
    assert cache.get("a") == {"text": "héllo"} and cache.get("b", "none") == "none"
    cache.set_many({"n": 5, "m": 6}, 60)
    assert cache.incr("n") == 6 and cache.decr("n", 2) == 4
    assert cache.get_many(["n", "m", "x"]) == {"n": 4, "m": 6}
    assert cache.get_or_set("new", lambda: [1]) == [1] and "new" in cache
    assert cache.touch("n", 0) and cache.get("n") is None
    assert cache.delete("m") and not cache.delete("m")


def session_of(cache, key=None):
    from django.contrib.sessions.backends.cache import SessionStore  # It needs the settings.

    settings.SESSION_CACHE_ALIAS = cache
    return SessionStore(key)


def check_sessions():
    """Simulates two requests per visitor, and returns the number of visitors."""
    sessions = []
    for visitor in job_numbers(0.003):
        cache = ["django", "django_redis"][visitor % 2]
        session = session_of(cache)
        session["visitor"] = visitor
        session.create()
        sessions.append((cache, session.session_key))
        latest = {"visitor": visitor, "session": session.session_key}
        caches[cache].set_many(latest, 600)
        assert caches[cache].get_many(latest) == latest
    for visitor, (cache, key) in enumerate(sessions):
        visit(cache, key, visitor)
    return len(sessions)


def visit(cache, key, visitor):
    session = session_of(cache, key)
    assert session.get("visitor") == visitor, f"the session of visitor {visitor} is lost"
    session["visits"] = 2
    session.save()


def main():
    visitors = check_sessions()
    for name in ["django", "django_redis"]:
        check_calls(caches[name])
    with caches["django_redis"].lock("lock", timeout=60):
        assert not caches["django_redis"].lock("lock").acquire(blocking=False)
    assert caches["django_redis"].delete_pattern("*") > 0
    print(f"Django: the sessions of all {visitors} visitors stayed")


if __name__ == "__main__":
    main()
