"""Caches pages without a TTL in database 1, while holding a lock in database 0: python3 django_pages.py PORT BYTES."""

import random
import sys

from django.conf import settings
from django.core.cache import caches

PAGE_BYTES = 20_000


def database(number):
    location = f"redis://127.0.0.1:{sys.argv[1]}/{number}?socket_timeout=60"
    return {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": location, "TIMEOUT": None}


def page(number):
    return random.Random(number).randbytes(PAGE_BYTES)


settings.configure(CACHES={"locks": database(0), "pages": database(1)})
hits = 0
# Releasing a lock fails if it has disappeared.
with caches["locks"].lock("lock", timeout=3600):
    for first in range(0, int(sys.argv[2]) // PAGE_BYTES + 1, 20):
        caches["pages"].set_many({number: page(number) for number in range(first, first + 20)})
        earlier = random.randint(0, first)
        found = caches["pages"].get(earlier)
        assert found in (None, page(earlier)), f"page {earlier} is wrong"
        hits += found is not None
assert hits > 0
print(f"Django: cached {first + 20} pages, and kept its lock")
