#!/usr/bin/env python3
"""Compares the forecast of `ringcache-bridge trial` with a real run, and prints a Markdown table.

A workload is a kind of values with Zipf reads, or a trace with random values: gzip of little-endian
32-bit key numbers, in a `.u32size.gz` each followed by a size.
"""

import argparse
import array
import gzip
import itertools
import json
import random
import statistics
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import packages
from compare import MIB, Server, free_port, running, sets

KEYS_PER_GET = 10
READS_MAX = 1_000_000
Values = Callable[[int], bytes]


def workload(name: str, data_bytes: int) -> tuple[list[int], Values]:
    chance = random.Random(7)
    if name in packages.KINDS:
        values = packages.values(name)
        keys = int(data_bytes / statistics.fmean(map(len, values)))
        weights = list(itertools.accumulate(rank**-0.8 for rank in range(1, keys + 1)))
        reads = chance.choices(range(keys), cum_weights=weights, k=min(20 * keys, 2 * READS_MAX))
        return reads, lambda key: values[key % len(values)]
    numbers = array.array("I", gzip.decompress(Path(name).read_bytes())).tolist()
    reads = numbers[:: 2 if "u32size" in name else 1][:READS_MAX]
    drawn = {key: chance.lognormvariate(0, 1) for key in reads}
    scale = data_bytes / sum(drawn.values())
    sizes = {key: min(max(int(size * scale), 30), 500_000) for key, size in drawn.items()}
    if "u32size" in name:
        sizes = dict(zip(numbers[::2], numbers[1::2], strict=True))
    noise = memoryview(chance.randbytes(65 * MIB))
    return reads, lambda key: bytes(noise[key * 1_000_003 % (64 * MIB) :][: sizes[key]])


def play(server: Server, reads: list[int], value: Values, seconds: float = 0) -> float:
    """Stores after each miss, and takes at least `seconds`. Returns the hits in percent."""
    asked, misses, began = 0, 0, time.monotonic()
    for at in range(0, len(reads), KEYS_PER_GET):
        wanted = {b"item:%d" % key: key for key in reads[at : at + KEYS_PER_GET]}
        asked += len(wanted)
        server.socket.sendall(b"get %s\r\n" % b" ".join(wanted))
        for line in iter(server.replies.readline, b"END\r\n"):
            server.replies.read(int(line.split()[3]) + 2)
            del wanted[line.split()[1]]
        misses += len(wanted)
        server.socket.sendall(sets((name, value(key)) for name, key in wanted.items()))
        if (early := began + seconds * at / len(reads) - time.monotonic()) > 0:
            time.sleep(early)
    return 100 * (1 - misses / asked)


def measure(options: argparse.Namespace, name: str) -> str:
    reads, value = workload(name, 4 * options.memory * MIB)
    third, port = len(reads) // 3, free_port()
    before, during, counted = reads[:third], reads[third:], reads[2 * third :]
    node = f"{options.ringcached} -m {options.memory // 2} --compress"
    with (
        running(f"{node} --replication-port {port}") as primary,
        running(f"{node} --replica-of 127.0.0.1:{port}"),
    ):
        play(primary, reads[: 2 * third], value)
        real = play(primary, counted, value)
    with running(f"{options.memcached} -m {options.memory}") as old:
        play(old, before, value)
        flags = f"--from 127.0.0.1:{old.port} --share 0.1 --json --ringcached {options.ringcached}"
        command, pipe = [options.bridge, "trial", *flags.split()], subprocess.PIPE
        with subprocess.Popen(command, stdout=pipe, stderr=pipe, text=True) as trial:
            next(line for line in trial.stderr or () if "watching" in line)
            play(old, during, value, options.seconds)
            time.sleep(1)
            trial.terminate()
            report = json.loads(trial.communicate()[0])
    if report["verdict"] is None:
        return f"{report['reason']} | | {real:.1f}"
    today, forecast = report["hit_ratio_today"], report["with_replicas"]["hit_ratio"]
    return f"{100 * today:.1f} | {100 * forecast:.1f} | {real:.1f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("workloads", nargs="+", help=f"{', '.join(packages.KINDS)}, or a trace")
    parser.add_argument("--memory", type=int, default=128, help="memcached's -m")
    parser.add_argument("--seconds", type=float, default=30, help="the length of the trial")
    parser.add_argument("--ringcached", default="target/release/ringcached")
    parser.add_argument("--bridge", default="target/bridge/ringcache-bridge")
    parser.add_argument("--memcached", default="memcached")
    options = parser.parse_args()
    print("| hits, % | memcached | forecast | real run |\n|---|---|---|---|")
    for name in options.workloads:
        print(f"| {Path(name).name.split('.')[0]} | {measure(options, name)} |", flush=True)


if __name__ == "__main__":
    main()
