"""A client for test_failover.py, where `Application` documents its arguments, input and output."""

import asyncio
import atexit
import itertools
import json
import os
import subprocess
import sys
import threading
import time

CLIENT, MODE, ADDRESSES = sys.argv[1], sys.argv[2], [tuple(address) for address in json.loads(sys.argv[3])]
LISTS = int(sys.argv[4])
WRITERS = 4
CHANNEL, SUBSCRIBER = "news", -1
ERROR_PAUSE_SECONDS = 0.1
# Seconds between each writer's calls, or `None` to exit.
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


def key(item):
    return f"{CLIENT}:{int(item.partition('-')[2]) % LISTS}" if LISTS > 1 else CLIENT


def write(worker, client):
    for item in ids(worker):
        try:
            client.lpush(key(item), item)
            report("acknowledged", worker, item)
            if LISTS > 1:
                client.publish(CHANNEL, f"{CLIENT} {item}")
            time.sleep(pace or 0)
        except Exception as error:
            report("error", worker, repr(error))
            time.sleep(ERROR_PAUSE_SECONDS)


async def write_async(worker, client):
    for item in ids(worker):
        try:
            await client.lpush(key(item), [item])
            report("acknowledged", worker, item)
            if LISTS > 1:
                await client.publish(channel=CHANNEL, message=f"{CLIENT} {item}")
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


def listen(subscriber):
    try:
        subscriber.subscribe(CHANNEL)
        for message in subscriber.listen():
            is_message = message["type"] == "message"
            report(*(["message", SUBSCRIBER, message["data"].decode()] if is_message else ["subscribed", SUBSCRIBER, ""]))
    except Exception as error:
        report("error", SUBSCRIBER, repr(error))


async def listen_async(messages):
    try:
        async for text in messages:
            report("message", SUBSCRIBER, text.decode())
    except Exception as error:
        report("error", SUBSCRIBER, repr(error))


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
    if LISTS > 1:
        threading.Thread(target=listen, args=(client.pubsub(),), daemon=True).start()


class RedisCli:
    """Wraps `redis-cli -c` in the subset of the redis-py API that this script uses."""

    def __init__(self):
        command = ["redis-cli", "-c", "-h", ADDRESSES[0][0], "-p", str(ADDRESSES[0][1])]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        atexit.register(self.process.kill)
        self.lines = (line.strip() for line in self.process.stdout if not line.startswith(b"-> Redirected"))

    def send(self, *words):
        self.process.stdin.write(f"{' '.join(map(json.dumps, words))}\n".encode())

    def lpush(self, *words):
        self.send("LPUSH", *words)
        return int(next(self.lines))

    def publish(self, *words):
        self.send("PUBLISH", *words)
        return int(next(self.lines))

    def subscribe(self, channel):
        self.send("SUBSCRIBE", channel)

    def listen(self):
        return ({"type": kind.decode(), "data": data} for kind, _, data in zip(*[self.lines] * 3))


def with_redis_cli():
    for worker in range(WRITERS):
        threading.Thread(target=write, args=(worker, RedisCli())).start()
    threading.Thread(target=listen, args=(RedisCli(),), daemon=True).start()


async def write_all(client, messages=None):
    listening = asyncio.create_task(listen_async(messages)) if LISTS > 1 else None
    await asyncio.gather(*(write_async(worker, client) for worker in range(WRITERS)))
    if listening:
        listening.cancel()
        await asyncio.wait([listening])


async def with_coredis():
    import coredis

    async def messages(client):
        async with client.pubsub(channels=[CHANNEL], ignore_subscribe_messages=True) as subscriber:
            report("subscribed", SUBSCRIBER, "")
            async for message in subscriber:
                yield message["data"]

    if MODE == "sentinel":
        async with coredis.Sentinel(sentinels=ADDRESSES) as sentinel, sentinel.primary_for("mymaster") as client:
            return await write_all(client)
    nodes = [{"host": host, "port": port} for host, port in ADDRESSES]
    async with coredis.RedisCluster(startup_nodes=nodes) if MODE == "cluster" else coredis.Redis(*ADDRESSES[0]) as client:
        await write_all(client, messages(client))


async def with_glide():
    import glide

    async def messages(client):
        await client.subscribe({CHANNEL})
        report("subscribed", SUBSCRIBER, "")
        while True:
            yield (await client.get_pubsub_message()).message

    # A split may hold a write for longer than the default of 250 ms.
    timeout = {"request_timeout": 10_000} if LISTS > 1 else {}
    settings = glide.GlideClusterClientConfiguration([glide.NodeAddress(*address) for address in ADDRESSES], **timeout)
    glide.Logger.set_logger_config(glide.LogLevel.OFF)  # It would log to stdout.
    client = await glide.GlideClusterClient.create(settings)
    await write_all(client, messages(client))


threading.Thread(target=follow_input, daemon=True).start()
{
    "redis-py": with_redis_py,
    "BRPOP": lambda: with_redis_py(consumers=2),
    "redis-cli": with_redis_cli,
    "coredis": lambda: asyncio.run(with_coredis()),
    "valkey-glide": lambda: asyncio.run(with_glide()),
}[CLIENT]()
