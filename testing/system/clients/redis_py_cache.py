"""Uses the client-side cache of redis-py: python3 redis_py_cache.py PROXY_PORT PORT PORT PORT.

One client uses the proxy, and one connects to the proxy's server. That server is killed, and no cache stays stale.
"""

import os
import signal
import sys

import redis
from cluster import wait_for
from redis.cache import CacheConfig

PROXY, *PORTS = [int(port) for port in sys.argv[1:]]
KEY = "cached:python"


def connect(port, **options):
    return redis.Redis(port=port, protocol=3, decode_responses=True, socket_timeout=60, **options)


def until(what, condition):
    """Waits for a condition. Its calls may fail while a server is down."""
    wait_for(f"the moment when {what}", condition, errors=redis.RedisError)


def is_hit(client, value):
    """Returns whether the value comes from the cache. A request would show up as the connection's last command."""
    own = client.client_id()
    return client.get(KEY) == value and [line["cmd"] for line in writer.client_list(client_id=[str(own)])] == ["client|id"]


def change(value):
    until("a write succeeds", lambda: writer.set(KEY, value))
    for name, client in clients.items():
        until(f"the {name} client sees {value}", lambda: client.get(KEY) == value)
        until(f"the {name} client caches {value}", lambda: is_hit(client, value))


for port in [*PORTS, PROXY]:
    until("all servers serve", lambda: connect(port).set(KEY, "none"))
victim = connect(PROXY).info("server")
writer = connect(next(port for port in PORTS if port != victim["tcp_port"]))
ports = {"proxied": PROXY, "direct": victim["tcp_port"]}
clients = {name: connect(port, cache_config=CacheConfig()) for name, port in ports.items()}
change("first")
change("second")
os.kill(victim["process_id"], signal.SIGKILL)
change("after the kill")
change("last")
print("the cache of redis-py: passed")
