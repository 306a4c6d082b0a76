#!/usr/bin/env python3
"""Compares three memcached with the cluster of `ringctl setup`, and prints a Markdown table.

The machines are loopback addresses in a network namespace. The nodes and the proxy get the flags
from the bundles of `ringctl setup`, with the same total -m as memcached, and one worker each. The
client is pymemcache with the settings of docs/connecting.md. It ignores errors, stores a value
after each miss, and deletes the key when the application changes a row.
"""

import argparse
import functools
import itertools
import os
import random
import shlex
import statistics
import subprocess
import sys
import tarfile
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import packages
import pymemcache.client.base
import pymemcache.client.hash
import pymemcache.client.rendezvous
import pymemcache.exceptions

MIB = 1 << 20
LOG = Path("/dev/shm/log")
MACHINES = ("a", "b", "c")
MEMORY_MIB = 32
# The values add up to this many times the memory. With this skew, memcached has about 90 % hits.
SURPLUS = 3
SKEW = 1.1
# One of this many reads is followed by a change of its row.
READS_PER_CHANGE = 50
WARMING_READS = 500_000
READS_PER_SECOND = 5000
SLICE_READS = 1000
SLICES = 30
IDLE_SECONDS = 10
DOWN_SECONDS = 5
# Clients try a dead server again after 10 s, and a returned node takes over after as long.
RETURN_SECONDS = 25
CLIENT_OPTIONS = {
    "retry_attempts": 0,
    "dead_timeout": 10,
    "ignore_exc": True,
    "connect_timeout": 0.25,
    "timeout": 2,
    "no_delay": True,
    "default_noreply": False,
}
COLUMNS = (
    "records",
    "hits, %",
    "hits after a crash, %",
    "stale reads",
    "CPU per read, µs",
    "p50 of a hit, µs",
    "idle CPU per machine, % of a core",
)

client: Any = pymemcache.client.base.Client
hash_client: Any = pymemcache.client.hash.HashClient
rendezvous: Any = pymemcache.client.rendezvous.RendezvousHash


class CachedHasher(rendezvous):  # type: ignore[misc]
    """pymemcache hashes in Python, which takes longer than a read and would hide its latency."""

    def get_node(self, key: str) -> str:
        return self.choose(key, tuple(self.nodes))

    @functools.cache  # noqa: B019
    def choose(self, key: str, _nodes: tuple[str, ...]) -> str:
        return str(super().get_node(key))


class Machine:
    """The servers of one machine."""

    def __init__(self, commands: list[list[str]], memory: Path) -> None:
        self.commands = commands
        self.memory = memory
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self) -> None:
        with LOG.open("a") as log:
            self.processes = [subprocess.Popen(words, stderr=log) for words in self.commands]

    def crash(self) -> None:
        """Kills the servers, and loses their memory files."""
        for process in self.processes:
            process.kill()
            process.wait()
        for file in self.memory.glob("memory-*"):
            file.unlink()

    def cpu_nanos(self) -> int:
        threads = (
            Path(f"/proc/{process.pid}/task").glob("*/schedstat") for process in self.processes
        )
        return sum(int(thread.read_text().split()[0]) for thread in itertools.chain(*threads))


@dataclass
class Reads:
    """The result of a series of reads."""

    hit_micros: list[float]
    count: int

    def hit_percent(self) -> float:
        return 100 * len(self.hit_micros) / self.count


class Fleet:
    """Machines, and an application that knows the current version of each row."""

    def __init__(self, machines: list[Machine], primaries: list[str], listed: list[str]) -> None:
        self.machines = machines
        self.primaries = primaries
        self.client = hash_client(listed, hasher=CachedHasher, **CLIENT_OPTIONS)
        self.versions: Counter[int] = Counter()
        self.stale_reads = 0

    def value(self, number: int) -> bytes:
        return b"%d %s" % (self.versions[number], documents()[number % len(documents())])

    def warm(self, numbers: list[int]) -> None:
        for at in range(0, len(numbers), 100):
            keys = {f"key:{number}": number for number in numbers[at : at + 100]}
            found = self.client.get_many(keys)
            if self.client.set_many(
                {key: self.value(keys[key]) for key in keys.keys() - found.keys()}
            ):
                raise SystemExit("a write has failed")

    def read(self, numbers: list[int]) -> Reads:
        began = time.monotonic()
        hit_micros = []
        for at, number in enumerate(numbers):
            time.sleep(max(0, began + at / READS_PER_SECOND - time.monotonic()))
            key = f"key:{number}"
            asked = time.monotonic()
            found = self.client.get(key)
            if found is not None:
                hit_micros.append((time.monotonic() - asked) * 1e6)
                self.stale_reads += found != self.value(number)
            with suppress(OSError, pymemcache.exceptions.MemcacheError):
                if found is None:
                    self.client.set(key, self.value(number))
                if at % READS_PER_CHANGE == 0:
                    self.versions[number] += 1
                    self.client.delete(key)
        return Reads(hit_micros, len(numbers))

    def cpu_nanos(self) -> int:
        return sum(machine.cpu_nanos() for machine in self.machines)

    def total(self, statistic: bytes) -> int:
        return sum(int(client(address).stats()[statistic]) for address in self.primaries)


@functools.cache
def documents() -> list[bytes]:
    return packages.values("json")


def enter_namespaces() -> None:
    """Runs this program again as root of its own network, with its own /etc/hosts."""
    if os.getpid() != 1:
        flags = "--map-root-user --net --mount-proc --pid --fork --kill-child"
        os.execvp("unshare", ["unshare", *flags.split(), sys.executable, *sys.argv])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["mount", "-t", "tmpfs", "none", "/dev/shm"], check=True)
    Path("/dev/shm/hosts").touch()
    subprocess.run(["mount", "--bind", "/dev/shm/hosts", "/etc/hosts"], check=True)


def add_hosts(network: int) -> list[str]:
    """Returns the names of the machines of a fleet."""
    names = [f"{machine}{network}" for machine in MACHINES]
    with open("/etc/hosts", "a") as hosts:
        hosts.writelines(f"127.0.{network}.{at} {name}\n" for at, name in enumerate(names, 1))
    return names


def install(bundle: Path, ringcached: str, host: str, extra: str = "") -> Machine:
    """Unpacks a bundle, and moves its paths and addresses to those of this host."""
    root = bundle.with_suffix("")
    with tarfile.open(bundle) as archive:
        archive.extractall(root)
    commands = []
    for file in sorted(root.glob("etc/ringcached*.conf")):
        flags = file.read_text().split('"')[1].replace("\\\n", " ").replace("0.0.0.0", host)
        flags = flags.replace("/etc/", f"{root}/etc/").replace("/run/ringcache", str(root))
        own = extra and f"{extra} --machine {host} --cluster-dir {file}.state"
        commands.append(
            shlex.split(f"{ringcached} {flags} {own} -l {host} --admin-socket {file}.sock")
        )
    return Machine(commands, root)


def start_memcached(stack: ExitStack, memcached: str) -> Fleet:
    hosts = add_hosts(1)
    flags = f"-u root -t 1 -m {MEMORY_MIB}".split()
    machines = [Machine([[memcached, *flags, "-l", host]], Path("/dev/shm")) for host in hosts]
    start(stack, machines)
    listed = [f"{host}:11211" for host in hosts]
    return Fleet(machines, listed, listed)


def start_cluster(stack: ExitStack, ringcached: str, network: int, is_direct: bool) -> Fleet:
    hosts = add_hosts(network)
    directory = Path(tempfile.mkdtemp(dir="/dev/shm"))
    ringctl = str(Path(ringcached).with_name("ringctl"))
    hashing = ["--client", "pymemcache"] if is_direct else []
    subprocess.run(
        [ringctl, "setup", *hosts, "--memory", "1g", *hashing],
        cwd=directory,
        check=True,
        capture_output=True,
    )
    bundles = directory / "cluster"
    machines = [
        install(bundles / f"{host}.tar", ringcached, host, f"-t 1 -m {MEMORY_MIB // 2}")
        for host in hosts
    ]
    start(stack, machines)
    control = [ringctl, "--socket", f"{bundles}/{hosts[0]}/etc/ringcached-1.conf.sock", "cluster"]
    subprocess.run([*control, "wait"], check=True, capture_output=True)
    rows = (
        line.split()
        for line in subprocess.check_output([*control, "status"], text=True).splitlines()
    )
    primaries = [row[0].replace(":12", ":11") for row in rows if row[1:2] == ["primary"]]
    if is_direct:
        return Fleet(machines, primaries, [f"{host}:11211" for host in hosts])
    proxy = install(bundles / "application.tar", ringcached, "127.0.0.1")
    start(stack, [proxy])
    return Fleet([*machines, proxy], primaries, ["127.0.0.1:11211"])


def start(stack: ExitStack, machines: list[Machine]) -> None:
    for machine in machines:
        machine.start()
        stack.callback(machine.crash)
    time.sleep(2)
    for machine in machines:
        for process in machine.processes:
            if process.poll() is not None:
                raise SystemExit(f"{process.args!r} did not start:\n{LOG.read_text()}")


class Popularity:
    """Draws the numbers of keys with a Zipf popularity."""

    def __init__(self) -> None:
        keys = SURPLUS * len(MACHINES) * MEMORY_MIB * MIB / statistics.fmean(map(len, documents()))
        self.weights = list(itertools.accumulate(rank**-SKEW for rank in range(1, int(keys))))
        self.random = random.Random(7)

    def draw(self, count: int) -> list[int]:
        return self.random.choices(range(len(self.weights)), cum_weights=self.weights, k=count)


def measure(fleet: Fleet, popularity: Popularity) -> Iterator[list[float]]:
    """Yields after each slice, so that the fleets take turns. The last result is the row."""
    slices = []
    cpu_micros = []
    for _ in range(SLICES):
        numbers = popularity.draw(SLICE_READS)
        before = fleet.cpu_nanos()
        slices.append(fleet.read(numbers))
        # Replicas and compression finish their work.
        time.sleep(0.01)
        cpu_micros.append((fleet.cpu_nanos() - before) / 1000 / SLICE_READS)
        yield []
    before = fleet.cpu_nanos()
    time.sleep(IDLE_SECONDS)
    idle_percent = (fleet.cpu_nanos() - before) / 1e7 / IDLE_SECONDS / len(MACHINES)
    records = fleet.total(b"curr_items")
    fleet.machines[1].crash()
    outage = fleet.read(popularity.draw(DOWN_SECONDS * READS_PER_SECOND))
    fleet.machines[1].start()
    fleet.read(popularity.draw(RETURN_SECONDS * READS_PER_SECOND))
    yield [
        records,
        statistics.fmean(reads.hit_percent() for reads in slices),
        outage.hit_percent(),
        fleet.stale_reads,
        statistics.median(cpu_micros),
        statistics.median(statistics.median(reads.hit_micros) for reads in slices),
        idle_percent,
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ringcached", default="target/release/ringcached", type=os.path.abspath)
    parser.add_argument("--memcached", default="memcached")
    options = parser.parse_args()
    enter_namespaces()
    with ExitStack() as stack:
        fleets = {
            "memcached": start_memcached(stack, options.memcached),
            "cluster, direct": start_cluster(stack, options.ringcached, 2, is_direct=True),
            "cluster, through a proxy": start_cluster(
                stack, options.ringcached, 3, is_direct=False
            ),
        }
        # Each fleet gets the same reads.
        runs = []
        for fleet in fleets.values():
            popularity = Popularity()
            fleet.warm(list(reversed(range(len(popularity.weights)))))
            fleet.warm(popularity.draw(WARMING_READS))
            if fleet.total(b"evictions") == 0:
                raise SystemExit("a cache is not full")
            runs.append(measure(fleet, popularity))
        *_, rows = zip(*runs, strict=True)
    print(f"| servers | {' | '.join(COLUMNS)} |")
    print("|---" * (1 + len(COLUMNS)) + "|")
    for name, (*counts, idle_percent) in zip(fleets, rows, strict=True):
        print(
            f"| {name} | {' | '.join(f'{count:,.0f}' for count in counts)} | {idle_percent:.2f} |"
        )


if __name__ == "__main__":
    main()
