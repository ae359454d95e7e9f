#!/usr/bin/env python3
"""Measures three servers whose data doesn't fit into memory, on disks that take half a millisecond per read.

The servers get small caches, and slow_reads.c delays their reads. Name further programs to compare versions.

    apt-get install redis-tools
    cargo build --profile dist && bench/cold.py
"""

import os
import pathlib
import subprocess
import tempfile

from support import argument_parser, compare, pontoon_cluster, redis_benchmark, store_leaderboard

KEYS, REQUESTS = 300_000, 8_000
COMMANDS = [
    "GET session:__rand_int__",
    "EXPIRE session:__rand_int__ 3600",
    "ZSCORE board player:__rand_int__",
    "ZINCRBY board 1 player:__rand_int__",
]


def measure(options, program):
    options.pontoon = program
    with tempfile.TemporaryDirectory() as folder:
        library, switch = f"{folder}/slow_reads.so", pathlib.Path(folder, "slow")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, "bench/slow_reads.c"], check=True)
        environment = {**os.environ, "LD_PRELOAD": library, "SLOW_READS_FILE": str(switch)}
        with pontoon_cluster(options, "--store-bytes", "16MiB", env=environment):
            redis_benchmark(options.port, ["SET", "session:__rand_int__", "x" * 256], 2 * KEYS, KEYS)
            store_leaderboard(options.port, KEYS)
            switch.touch()
            rates = {}
            for words in map(str.split, COMMANDS):
                [rates[f"`{words[0]}`"]] = redis_benchmark(options.port, words, REQUESTS, KEYS).values()
            return rates


def main():
    arguments = argument_parser(__doc__, 17901)
    arguments.add_argument("others", nargs="*", help="other versions of pontoon")
    options = arguments.parse_args()
    programs = {program: program for program in [options.pontoon, *options.others]}
    compare(programs, 1, lambda program: measure(options, program))


if __name__ == "__main__":
    main()
