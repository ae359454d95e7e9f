"""Runs a library's tests against a server that is already running: python3 suite.py PORT PYTEST_ARGUMENT...

`{url}` in an argument stands for the server's URL. All data on the server is deleted.
"""

import os
import sys
from contextlib import AbstractContextManager
from types import SimpleNamespace

import pytest
import redis

HOST, PORT = "127.0.0.1", int(sys.argv[1])
URL = f"redis://{HOST}:{PORT}"


class Container(AbstractContextManager):
    """Replaces the classes of testcontainers, which would start Redis in Docker."""

    def __init__(self, *_, **__):
        redis.Redis(HOST, PORT).flushall()

    def __exit__(self, *_):
        pass

    def start(self):
        pass

    def stop(self):
        pass

    def get_container_host_ip(self):
        return HOST

    def get_exposed_port(self, _):
        return PORT

    def get_service_host_and_port(self, *_):
        return HOST, PORT


for module in "testcontainers", "testcontainers.compose", "testcontainers.redis":
    sys.modules[module] = SimpleNamespace(DockerCompose=Container, RedisContainer=Container)
os.environ["REDIS_OM_URL"] = f"{URL}?decode_responses=True&socket_timeout=300"
flags = ["-q", "--tb=no", "-rN", "--disable-warnings", "-oaddopts=", "-pno:cacheprovider"]
flags += ["--asyncio-mode=auto", "-oasyncio_default_fixture_loop_scope=function"]
sys.exit(pytest.main([*flags, *(argument.replace("{url}", URL) for argument in sys.argv[2:])]))
