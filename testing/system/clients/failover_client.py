"""An application of failover.py, whose `Application` describes its arguments, input and output."""

import asyncio
import itertools
import json
import os
import sys
import threading
import time

CLIENT, MODE, ADDRESSES = sys.argv[1], sys.argv[2], [tuple(address) for address in json.loads(sys.argv[3])]
WRITERS = 4
ERROR_PAUSE_SECONDS = 0.1
# Seconds between the calls of a writer. `None` ends the program.
pace = float(input())


def report(kind, worker, text):
    os.write(1, f"{json.dumps([kind, worker, time.time(), text])}\n".encode())


def follow_input():
    global pace
    for line in sys.stdin:
        pace = float(line)
    pace = None


def ids(worker):
    return (f"{worker}-{number}" for number in itertools.takewhile(lambda _: pace is not None, itertools.count()))


def write(worker, client):
    for item in ids(worker):
        try:
            client.lpush(CLIENT, item)
            report("acknowledged", worker, item)
            time.sleep(pace or 0)
        except Exception as error:
            report("error", worker, repr(error))
            time.sleep(ERROR_PAUSE_SECONDS)


async def write_async(worker, client):
    for item in ids(worker):
        try:
            await client.lpush(CLIENT, [item])
            report("acknowledged", worker, item)
            await asyncio.sleep(pace or 0)
        except Exception as error:
            report("error", worker, repr(error))
            await asyncio.sleep(ERROR_PAUSE_SECONDS)


def consume(worker, client):
    while pace is not None:
        try:
            if popped := client.brpop([CLIENT], timeout=2):
                report("received", worker, popped[1].decode())
        except Exception as error:
            report("error", worker, repr(error))
            time.sleep(ERROR_PAUSE_SECONDS)


def with_redis_py(consumers=0):
    import redis

    if MODE == "sentinel":
        client = redis.Sentinel(ADDRESSES).master_for("mymaster")
    elif MODE == "cluster":
        client = redis.RedisCluster(startup_nodes=[redis.cluster.ClusterNode(*address) for address in ADDRESSES])
    else:
        client = redis.Redis(*ADDRESSES[0])
    for number, work in enumerate([write] * WRITERS + [consume] * consumers):
        threading.Thread(target=work, args=(number, client)).start()


async def write_all(client):
    await asyncio.gather(*(write_async(worker, client) for worker in range(WRITERS)))


async def with_coredis():
    import coredis

    if MODE == "sentinel":
        async with coredis.Sentinel(sentinels=ADDRESSES) as sentinel, sentinel.primary_for("mymaster") as client:
            return await write_all(client)
    nodes = [{"host": host, "port": port} for host, port in ADDRESSES]
    async with coredis.RedisCluster(startup_nodes=nodes) if MODE == "cluster" else coredis.Redis(*ADDRESSES[0]) as client:
        await write_all(client)


async def with_glide():
    import glide

    settings = glide.GlideClusterClientConfiguration([glide.NodeAddress(*address) for address in ADDRESSES])
    glide.Logger.set_logger_config(glide.LogLevel.OFF)  # It would log to stdout.
    await write_all(await glide.GlideClusterClient.create(settings))


threading.Thread(target=follow_input, daemon=True).start()
{
    "redis-py": with_redis_py,
    "BRPOP": lambda: with_redis_py(consumers=2),
    "coredis": lambda: asyncio.run(with_coredis()),
    "valkey-glide": lambda: asyncio.run(with_glide()),
}[CLIENT]()
