"""Sends pipelines with redis-py at its defaults: python3 pipelines.py PORT.

Each line of input is a pipeline in JSON, and each line of output lists that pipeline's errors, with "" for a success.
"""

import json
import sys

import redis


def describe(reply: object) -> str:
    return f"{reply.status_code} {reply}" if isinstance(reply, redis.RedisError) else ""


client = redis.Redis(port=int(sys.argv[1]))
for line in sys.stdin:
    requests, pipeline = json.loads(line), client.pipeline(transaction=False)
    for words in requests:
        pipeline.execute_command(*words)
    try:
        replies = pipeline.execute(raise_on_error=False)
    except redis.RedisError as error:
        replies = [error] * len(requests)
    print(json.dumps([describe(reply) for reply in replies]), flush=True)
