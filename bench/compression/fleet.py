#!/usr/bin/env python3
"""Compares three ways to use four machines with the same memory, and prints a Markdown table.

The client is pylibmc with ketama, whose library is also that of PHP's memcached. It reads keys with
a Zipf popularity of 0.8, and stores after each miss. It compresses values from 1 KiB, and in front
of the cluster from 16 KiB, as docs/connecting.md advises.
"""

import argparse
import itertools
import random
import secrets
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import packages
import pylibmc as untyped_pylibmc
from compare import MIB, Server, free_port, running

pylibmc: Any = untyped_pylibmc

MACHINES, MEMORY_MIB = 4, 64
# There are this many times as many keys as fit uncompressed.
SURPLUS = 8
READS_PER_SECOND, SLICE_READS, SLICES = 2000, 400, 30
COUNTED_READS = 20_000
BEHAVIORS = {"ketama_weighted": True, "tcp_nodelay": True, "remove_failed": 1, "dead_timeout": 60}


class Fleet:
    """Servers with their client. The first server of each machine is in the client's list."""

    def __init__(self, machines: list[list[Server]], threshold: int, values: list[bytes]) -> None:
        self.machines, self.threshold, self.values = machines, threshold, values
        listed = [f"127.0.0.1:{servers[0].port}" for servers in machines]
        self.client = pylibmc.Client(listed, behaviors=BEHAVIORS)
        self.cpu_micros: list[float] = []
        self.read_micros: list[float] = []

    def value(self, number: int) -> bytes:
        return self.values[number % len(self.values)]

    def store(self, numbers: list[int]) -> None:
        records = {f"key:{it}": self.value(it) for it in numbers}
        if self.client.set_multi(records, min_compress_len=self.threshold):
            raise SystemExit("a write has failed")

    def warm(self, reads: list[int]) -> None:
        for at in range(0, len(reads), 100):
            found = self.client.get_multi([f"key:{it}" for it in reads[at : at + 100]])
            self.store([it for it in reads[at : at + 100] if f"key:{it}" not in found])

    def is_hit(self, number: int) -> bool:
        with suppress(pylibmc.Error):
            found = self.client.get(f"key:{number}")
            if found is not None and found != self.value(number):
                raise SystemExit(f"a wrong value for key:{number}")
            return found is not None
        return False

    def cpu_nanos(self) -> int:
        return sum(server.cpu_nanos() for server in itertools.chain(*self.machines))

    def run_slice(self, reads: list[int]) -> None:
        cpu, began, times = self.cpu_nanos(), time.monotonic(), []
        for at, number in enumerate(reads):
            time.sleep(max(0, began + at / READS_PER_SECOND - time.monotonic()))
            asked = time.monotonic()
            if self.is_hit(number):
                times.append(time.monotonic() - asked)
            else:
                self.store([number])
        # Replicas and compression finish their work.
        time.sleep(0.01)
        self.cpu_micros.append((self.cpu_nanos() - cpu) / 1000 / len(reads))
        self.read_micros.append(statistics.median(times) * 1e6)

    def crash(self, reads: list[int]) -> list[float]:
        """Returns the cells of a row. The reads store nothing, so both counts ask the same."""
        records = sum(servers[0].stats()["curr_items"] for servers in self.machines)
        hits = sum(map(self.is_hit, reads))
        for server in self.machines[1]:
            server.process.kill()
        time.sleep(2)
        shares = [100 * it / len(reads) for it in (hits, sum(map(self.is_hit, reads)))]
        return [records, *shares, *map(statistics.median, (self.cpu_micros, self.read_micros))]


def start_cluster(stack: ExitStack, ringcached: str) -> list[list[Server]]:
    """Each machine has a primary, and the replica of another one."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
    (folder / "secret").touch(0o600)
    (folder / "secret").write_text(secrets.token_urlsafe())
    unique: set[int] = set()
    while len(unique) < 4 * MACHINES:
        unique.add(free_port())
    ports, links = sorted(unique)[: 2 * MACHINES], sorted(unique)[2 * MACHINES :]
    listed, members = (",".join(f"127.0.0.1:{it}" for it in all) for all in (ports[:MACHINES], links))
    nodes = []
    for at, (port, link) in enumerate(zip(ports, links, strict=True)):
        command = (
            f"{ringcached} -m {MEMORY_MIB // 2} --replicas 1 --compress --keep always"
            f" -e {folder}/memory{at} --machine host{at % MACHINES} --cluster {members}"
            f" --cluster-dir {folder}/{at} --replication-secret {folder}/secret"
            f" --replication-port {link} --admin-socket {folder}/socket{at}"
            f" --client-hashing libmemcached-ketama --client-servers {listed}"
        )
        nodes.append(stack.enter_context(running(command, port, workers=1)))
    wait = [ringcached.removesuffix("cached") + "ctl", "--socket", f"{folder}/socket0"]
    subprocess.run([*wait, "cluster", "wait"], check=True, capture_output=True)
    return [nodes[at::MACHINES] for at in range(MACHINES)]


def measure(options: argparse.Namespace) -> Iterator[tuple[str, list[float]]]:
    values = packages.values("json")
    keys = int(SURPLUS * MACHINES * MEMORY_MIB * MIB / statistics.fmean(map(len, values)))
    weights = list(itertools.accumulate(rank**-0.8 for rank in range(1, keys + 1)))
    generator = random.Random(7)

    def draw(count: int) -> list[int]:
        return generator.choices(range(keys), cum_weights=weights, k=count)

    with ExitStack() as stack:

        def singles(program: str) -> list[list[Server]]:
            command = f"{program} -m {MEMORY_MIB}"
            return [[stack.enter_context(running(command, workers=1))] for _ in range(MACHINES)]

        fleets = {
            "memcached": Fleet(singles(options.memcached), 1024, values),
            "single nodes": Fleet(singles(options.ringcached), 1024, values),
            "cluster": Fleet(start_cluster(stack, options.ringcached), 16384, values),
        }
        warming = draw(keys)
        for fleet in fleets.values():
            fleet.warm(warming)
        for reads in map(draw, [SLICE_READS] * SLICES):
            for fleet in fleets.values():
                fleet.run_slice(reads)
        counted = draw(COUNTED_READS)
        yield from ((name, fleet.crash(counted)) for name, fleet in fleets.items())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ringcached", default="target/release/ringcached")
    parser.add_argument("--memcached", default="memcached")
    options = parser.parse_args()
    print("| servers | records | hits, % | after a crash | CPU per read, µs | p50 of a hit, µs |")
    print("|---" * 6 + "|")
    for name, cells in measure(options):
        print(f"| {name} | {' | '.join(f'{it:,.0f}' for it in cells)} |")


if __name__ == "__main__":
    main()
