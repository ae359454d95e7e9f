"""Tests an application while the leader fails. The `pontoon` fixture comes from pytest-pontoon.

    pip install redis pytest
    PYTHONPATH=packaging/python pytest -p pytest_pontoon examples/test_failover.py
"""

from concurrent.futures import ThreadPoolExecutor

import pytest
import redis


class Shop:
    """A stand-in for your application."""

    def __init__(self, url):
        self.store = redis.Redis.from_url(url)

    def order(self, item):
        number = self.store.incr("orders")
        self.store.rpush("queue", item)
        return number


@pytest.mark.parametrize("fault", ["kill_leader", "freeze_leader"])
def test_each_order_counts_once(pontoon, fault):
    shop = Shop(pontoon.url)
    with ThreadPoolExecutor(8) as customers:
        orders = []
        for item in range(400):
            orders.append(customers.submit(shop.order, item))
            # The leader fails twice, while orders are in flight.
            if item in (100, 300):
                orders[item - 50].result()
                getattr(pontoon, fault)()

    assert sorted(order.result() for order in orders) == list(range(1, 401))
    assert sorted(map(int, shop.store.lrange("queue", 0, -1))) == list(range(400))
