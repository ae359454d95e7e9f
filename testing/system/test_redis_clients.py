"""Tests redis-cli, redis-benchmark, redis-py, ioredis, redlock and node-redis, including client-side caching."""

import subprocess

import pytest

from cluster import run, run_client


@pytest.mark.tools("redis", "python-clients", "node-clients")
def test_redis_clients(cluster):
    certificate, key = cluster.directory / "certificate.pem", cluster.directory / "key.pem"
    request = "openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=localhost -addext subjectAltName=DNS:localhost"
    run(*request.split(), "-keyout", key, "-out", certificate, stderr=subprocess.STDOUT)
    cluster.up("--tls-cert-file", certificate, "--tls-key-file", key)

    first, second, third = ports = cluster.ports()
    assert run("redis-cli", "-p", first, "set", "greeting", "hello") == "OK\n"
    assert run("redis-cli", "-p", second, "get", "greeting") == "hello\n"
    assert run("redis-cli", "-p", third, "append", "greeting", " world") == "11\n"
    assert run("redis-cli", "-3", "-p", first, "get", "greeting") == "hello world\n"
    for port in first, second:
        output = run(*f"redis-benchmark -p {port} -t ping,set,get,incr,mset -n 10000 -c 50 -P 16 -r 10000 -d 256 -q".split())
        assert "error" not in output.lower(), output

    # Each of these scripts kills at least one server.
    cluster.expected_kills = 2 + 3 + 1 + 1
    run_client("python-clients", "redis_py.py", certificate, *ports)
    run_client("node-clients", "node.js", certificate, *ports)
    run_client("python-clients", "redis_py_cache.py", cluster.port, *ports)
    run_client("node-clients", "node_cache.js", cluster.port, *ports)
