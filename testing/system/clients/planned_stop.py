"""The redis-py clients of test_planned_stop.py. They take the same arguments as planned_stop.php."""

import os
import sys
import time

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

role, marker, *ports = sys.argv[1:]
addresses = [("127.0.0.1", int(port)) for port in ports]
# A retry could hide a redirect.
options = {"retry": Retry(NoBackoff(), 0), "socket_timeout": 60}
if role == "sentinel":
    client = redis.Sentinel(addresses).master_for("mymaster", **options)
else:
    client = redis.Redis(*addresses[0], protocol=2, **options)
while os.path.exists(marker):
    try:
        print("done", client.incr(role), flush=True)
    except redis.RedisError as error:
        print(f"error: {error!r}", flush=True)
    time.sleep(0.05)
