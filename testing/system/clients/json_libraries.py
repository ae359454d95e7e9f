"""Uses libraries that store JSON while servers die: python3 json_libraries.py PROXY_PORT MARKER.

Creates the file MARKER, and works until it's gone. No call fails, and each write takes effect once.
"""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from crawlee.storage_clients import RedisStorageClient
from crawlee.storages import Dataset, KeyValueStore, RequestQueue
from langchain_core.outputs import Generation
from langchain_redis import RedisCache
from redis_om import JsonModel, get_redis_connection

URL, MARKER = f"redis://127.0.0.1:{sys.argv[1]}/0?socket_timeout=60", Path(sys.argv[2])


def numbers():
    """Counts from 0 while the marker exists."""
    number = 0
    while MARKER.exists():
        yield number
        number += 1


async def crawlee():
    client = RedisStorageClient(connection_string=URL)
    dataset, store, queue = [await kind.open(name="crawl", storage_client=client) for kind in (Dataset, KeyValueStore, RequestQueue)]
    items = []
    for number in numbers():
        await queue.add_request(f"https://example.test/{number}")
        request = await queue.fetch_next_request()
        items.append({"url": request.url, "title": "héllo " * 20, "rank": number / 7})
        await dataset.push_data(items[-1])
        await store.set_value("last", items[-1])
        await queue.mark_request_as_handled(request)
    assert (await dataset.get_data()).items == [item async for item in dataset.iterate_items()] == items
    assert (await dataset.get_data(offset=3, limit=2)).items == items[3:5]
    assert (await dataset.get_metadata()).item_count == await queue.get_handled_count() == len(items)
    assert await store.get_value("last") == items[-1] and await queue.is_finished()
    return len(items)


def langchain():
    cache, answers = RedisCache(redis_url=URL, ttl=3600), {}
    for number in numbers():
        prompt = f"question {number}"
        assert cache.lookup(prompt, "model") is None
        answers[prompt] = [Generation(text=f'"answer" {number}')]
        cache.update(prompt, "model", answers[prompt])
    assert all(cache.lookup(prompt, "model") == answer for prompt, answer in answers.items())
    cache.clear()
    assert cache.lookup("question 0", "model") is None
    return len(answers)


class Customer(JsonModel, index=True):
    name: str
    scores: list[float]

    class Meta:
        database = get_redis_connection(url=URL)


def redis_om():
    customers = [Customer(name=f"Zoë {number}", scores=[number / 3]).save() for number in numbers()]
    assert all(Customer.get(customer.pk).model_dump() == customer.model_dump() for customer in customers)
    assert set(Customer.all_pks()) == {customer.pk for customer in customers}
    return len(customers)


MARKER.touch()
with ThreadPoolExecutor() as threads:
    runs = {"Crawlee": threads.submit(asyncio.run, crawlee()), "LangChain": threads.submit(langchain), "redis-om": threads.submit(redis_om)}
for name, run in runs.items():
    assert run.result() > 0, name
    print(f"{name}: {run.result()} documents, none lost or repeated")
