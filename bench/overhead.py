#!/usr/bin/env python3
"""Measures the throughput of three servers: plain, while their metrics are scraped each second, and with TLS.

A second table compares the proxy with a direct connection to the leader. It needs redis-benchmark.

    cargo build --profile dist && bench/overhead.py --rounds 5
"""

import json
import statistics
import subprocess
import tempfile
import urllib.request

from support import Connection, argument_parser, compare, eventually, info, pontoon_cluster, redis_benchmark

# `pontoon up` puts the admin ports this far above the client ports.
ADMIN_PORT_OFFSET = 2000


def create_certificate(certificate, key):
    extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    request = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=pontoon", *extensions]
    subprocess.run([*request, "-out", certificate, "-keyout", key], check=True, capture_output=True)


def rate(command, scraped_ports):
    with subprocess.Popen(command, stdout=subprocess.PIPE) as bench:
        while True:
            for port in scraped_ports:
                urllib.request.urlopen(f"http://127.0.0.1:{port + ADMIN_PORT_OFFSET}/metrics").read()
            try:
                return json.loads(bench.communicate(timeout=1)[0])["operations_per_second"]
            except subprocess.TimeoutExpired:
                pass


def measure(command, scraped_ports):
    return {
        f"{name}, {clients} x {in_flight}": rate([*command, "--op", op, "--clients", clients, "--inflight", in_flight], scraped_ports)
        for name, op in [("SET", "put"), ("GET", "get")]
        for clients, in_flight in [("64", "1"), ("16", "64")]
    }


def compare_tls(options):
    ports = [options.port + number for number in range(3)]
    bench = [options.pontoon, "bench", "--json", "--seconds", "2", "--servers", ",".join(f"127.0.0.1:{port}" for port in ports)]
    with tempfile.TemporaryDirectory() as folder:
        certificate, key = f"{folder}/server.pem", f"{folder}/server.key"
        create_certificate(certificate, key)
        with pontoon_cluster(options, "--tls-cert-file", certificate, "--tls-key-file", key):
            rate([*bench, "--load"], [])
            variants = {"plain": (bench, []), "scraped": (bench, ports), "TLS": ([*bench, "--tls-ca-cert-file", certificate], [])}
            compare(variants, options.rounds, lambda variant: measure(*variant))


def measure_port(port):
    return {
        f"{name}, 50 x {in_flight}": rate
        for in_flight, requests in [(1, 50_000), (16, 300_000)]
        for name, rate in redis_benchmark(port, ["-t", "set,get", "-d", "256"], requests, in_flight=in_flight).items()
    }


def compare_proxy(options):
    with pontoon_cluster(options):
        leader = next(port for port in range(options.port, options.port + 3) if info(port, "raft")["raft_role"] == "leader")
        # `pontoon up` puts the proxy on the port below the servers.
        ports = {"direct": leader, "proxy": options.port - 1}
        eventually(lambda: Connection(ports["proxy"]).call("SET", "ready", "yes"))
        measure_port(leader)
        for name, rates in compare(ports, options.rounds, measure_port).items():
            print(f"{name}: the proxy reaches {statistics.median(rates['proxy']) / statistics.median(rates['direct']):.2f}")


def main():
    comparisons = {"tls": compare_tls, "proxy": compare_proxy}
    arguments = argument_parser(__doc__, 17901)
    arguments.add_argument("--rounds", type=int, default=5)
    arguments.add_argument("--only", choices=comparisons)
    options = arguments.parse_args()
    for name in [options.only] if options.only else comparisons:
        comparisons[name](options)


if __name__ == "__main__":
    main()
