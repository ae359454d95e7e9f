"""Django Channels consumers join a group, and at once send it a message: python3 channels_groups.py PORT.

`group_add` doesn't await its subscription, and `group_send` publishes on another connection.
"""

import asyncio
import sys

from channels_redis.pubsub import RedisPubSubChannelLayer

CONSUMERS = 300
# Even Redis doesn't order the requests of two connections, although it rarely swaps them.
MISSED_SHARE_MAX = 0.03


async def misses_greeting(layer, group):
    channel = await layer.new_channel()
    await layer.group_add(group, channel)
    await layer.group_send(group, {"type": "greeting"})
    first = asyncio.create_task(layer.receive(channel))
    # Messages stay in order, so a later one proves that the greeting is lost.
    while not first.done():
        await layer.group_send(group, {"type": "later"})
        await asyncio.wait([first], timeout=0.2)
    return first.result()["type"] != "greeting"


async def main():
    layer = RedisPubSubChannelLayer(hosts=[f"redis://127.0.0.1:{sys.argv[1]}"])
    missed = sum([await misses_greeting(layer, f"room-{number}") for number in range(CONSUMERS)])
    await layer.flush()
    print(f"Channels: {missed} of {CONSUMERS} consumers missed their greeting")
    assert missed <= MISSED_SHARE_MAX * CONSUMERS


asyncio.run(main())
