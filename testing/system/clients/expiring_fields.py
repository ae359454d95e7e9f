"""Uses two libraries that let hash fields expire if the server's version allows it: python3 expiring_fields.py PORT."""

import sys

import redis
from cluster import wait_for
from huey import RedisHuey
from huey.exceptions import TaskLockedException
from redis_om import Field, HashModel

# On a busy machine, a call may take longer than the default of 5 seconds.
URL = f"redis://127.0.0.1:{sys.argv[1]}/4?socket_timeout=60"


class Visit(HashModel, index=True):
    page: str
    token: str | None = Field(default=None, expire=600)

    class Meta:
        database = redis.Redis.from_url(URL, decode_responses=True)


def takes(lock):
    try:
        lock.__enter__()
    except TaskLockedException:
        return False
    return True


def check_huey():
    """A dead worker's lock expires, while other locks in the same hash remain."""
    huey = RedisHuey("locks", url=URL)
    long, short = huey.lock_task("long", ttl=600), huey.lock_task("short", ttl=1)
    assert takes(long) and takes(short)
    wait_for("the end of the short lock", lambda: takes(short))
    assert not takes(long)


def check_redis_om():
    visit = Visit(page="home", token="secret").save()
    assert Visit.get(visit.pk).token == "secret"
    assert 0 < visit.field_ttl("token") <= 600 and visit.field_ttl("page") == -1
    visit.expire_field("token", 1)
    wait_for("the end of the token", lambda: Visit.get(visit.pk).token is None)
    assert Visit.get(visit.pk).page == "home"


check_huey()
check_redis_om()
print("huey and redis-om: passed")
