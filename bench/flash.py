#!/usr/bin/env python3
"""Compares Ringcache's flash tier with memcached's extstore, under memtier_benchmark.

Each row starts a new server on a new file, and prints a line of JSON. Keys have 20 bytes.
Records are counted by reading a sample of the keys.

  capacity   writes 1.25 times the file: records held, and the cost of each
  loss       writes what fits, as fast as the server accepts it: records lost
  disk       gets from the disk: CPU, reads per hit and per miss, and their effect on gets from RAM
  cache      gets from the page cache
  overwrite  overwrites keys that fill 70 % of the file: records held, bytes written
  restart    records kept by SIGUSR1 with -e
"""

import argparse
import json
import os
import random
import shlex
import signal
import socket
import statistics
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

MIB = 1 << 20
PREFIX = "flashcompare"
FIRST_KEY = 10_000_000
KEY_BYTES = len(PREFIX) + len(str(FIRST_KEY))
WRITERS = 4
FAST_BYTES_PER_SECOND = 100_000_000
# At this rate extstore loses almost no records, so that its gets are hits.
SLOW_BYTES_PER_SECOND = 25_000_000
SAMPLE_KEYS = 10_000
STEP_SECONDS_MAX = 600

Figures = dict[str, float]


class Server:
    """A server with its files in `folder`, and one connection to it."""

    def __init__(self, options: argparse.Namespace, program: str, size: int, folder: Path) -> None:
        self.options, self.size, self.folder = options, size, folder
        flash = f"ext_path={folder}/flash:{options.file_mib}m,ext_item_size=128"
        # With Ringcache's default, most of the gets would soon come from RAM.
        flash += ",ext_recache_rate=2000"
        self.command = [*shlex.split(program), "-l", "127.0.0.1", "-U", "0", "-t", "2"]
        self.command += ["-m", str(options.memory_mib), "-o", flash]
        self.command += ["-u", "root"] if os.geteuid() == 0 else []

    @contextmanager
    def running(self, *flags: str, stop: int = signal.SIGKILL) -> Iterator[None]:
        with socket.create_server(("127.0.0.1", 0)) as free:
            address = free.getsockname()
        self.port, log = address[1], self.folder / "log"
        command = [*self.command, "-p", str(self.port), *flags]
        with log.open("ab") as output:
            process = subprocess.Popen(command, stdout=output, stderr=output)
        try:
            with socket.socket() as connection:
                while connection.connect_ex(address):
                    if process.poll() is not None:
                        raise SystemExit(f"{self.command[0]} did not start: {log.read_text()}")
                    time.sleep(0.02)
                self.pid, self.stream = process.pid, connection.makefile("rwb")
                yield
        finally:
            process.send_signal(stop)
            process.wait(STEP_SECONDS_MAX)

    def ask(self, request: str) -> Iterator[list[str]]:
        """The words of each line of the reply, without values and the final END."""
        self.stream.write(f"{request}\r\n".encode())
        self.stream.flush()
        while (words := self.stream.readline().decode().split()) != ["END"]:
            if words[0] == "VALUE":
                self.stream.read(int(words[3]) + 2)
            yield words

    def stats(self, group: str = "") -> dict[str, int]:
        lines = self.ask(f"stats {group}".strip())
        return {words[1]: int(words[2]) for words in lines if words[2].isdigit()}

    def held(self, count: int) -> float:
        """The share of the first `count` keys that can be read."""
        sample = random.Random(1).sample(range(count), min(count, SAMPLE_KEYS))
        keys = [f"{PREFIX}{FIRST_KEY + number}" for number in sample]
        requests = ("get " + " ".join(keys[at : at + 16]) for at in range(0, len(keys), 16))
        return sum(len(list(self.ask(request))) for request in requests) / len(keys)

    def cpu_seconds(self) -> float:
        words = Path(f"/proc/{self.pid}/stat").read_text().rsplit(")", 1)[1].split()
        return (int(words[11]) + int(words[12])) / os.sysconf("SC_CLK_TCK")

    def memtier(self, keys: range, flags: str, size: int = 0) -> dict[str, Any]:
        """Runs memtier_benchmark, and returns its report of the gets."""
        with tempfile.NamedTemporaryFile("r") as report:
            flags += f" -s 127.0.0.1 -p {self.port} -t 1 -P memcache_text"
            flags += f" -d {size or self.size} --key-prefix {PREFIX} --distinct-client-seed"
            flags += f" --key-minimum {FIRST_KEY + keys[0]} --key-maximum {FIRST_KEY + keys[-1]}"
            command = [self.options.memtier, *flags.split(), "--json-out-file", report.name]
            subprocess.run(command, check=True, capture_output=True, timeout=STEP_SECONDS_MAX)
            return dict(json.load(report)["ALL STATS"]["Gets"])

    def write(self, count: int, rate: int = SLOW_BYTES_PER_SECOND, pattern: str = "P:P") -> None:
        """A rate of 0 is unlimited. Values below 1000 bytes count as 1000."""
        flags = f"-c {WRITERS} --ratio 1:0 --key-pattern {pattern} -n {count // WRITERS}"
        flags += f" --pipeline {16 if self.size < 4096 else 2}"
        if rate:
            flags += f" --rate-limiting {rate // max(self.size, 1000) // WRITERS}"
        self.memtier(range(count), flags)
        time.sleep(1)

    def read(self, keys: range, flags: str = "-c 16") -> dict[str, Any]:
        seconds = self.options.seconds
        return self.memtier(keys, f"{flags} --ratio 0:1 --key-pattern R:R --test-time {seconds}")

    def records_in(self, share: float, bytes_in_memory: int) -> int:
        """The records that fill a share of the file, unless they need more memory than there is."""
        by_file = share * self.options.file_mib * MIB / self.size
        count = int(min(by_file, self.options.memory_mib * MIB / bytes_in_memory))
        return count // WRITERS * WRITERS

    def fitting(self) -> int:
        """More records than fit into RAM, for which extstore has room too."""
        return self.records_in(0.25, 128)

    @contextmanager
    def without_page_cache(self) -> Iterator[None]:
        """Keeps the file out of the page cache, as when it is much larger than RAM."""
        done = threading.Event()
        with (self.folder / "flash").open("rb") as file:

            def drop() -> None:
                while not done.wait(0.02):
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

            os.fdatasync(file.fileno())
            thread = threading.Thread(target=drop)
            thread.start()
            try:
                yield
            finally:
                done.set()
                thread.join()


def capacity(server: Server) -> Figures:
    count = server.records_in(1.25, 24)
    with server.running():
        server.write(count, FAST_BYTES_PER_SECOND)
        stats, cpu = server.stats(), server.cpu_seconds()
        if index := stats.get("ringcache_flash_index_bytes"):
            per_record = index / stats["extstore_objects_used"]
        else:  # The smallest chunk, and a place in the hash table.
            slabs = server.stats("slabs").items()
            per_record = 8 + min(size for name, size in slabs if name.endswith(":chunk_size"))
        held = server.held(count) * count
    return {"held": held, "ram_per_record": per_record, "cpu_us_per_set": cpu / count * 1e6}


def loss(server: Server) -> Figures:
    with server.running():
        server.write(server.fitting(), rate=0)
        return {"lost_percent": 100 * (1 - server.held(server.fitting()))}


def on_flash(server: Server) -> range:
    """The keys that one writer has stored first."""
    return range(server.fitting() // WRITERS * 2 // 5)


def median_of(server: Server, measure: Callable[[Server], Figures]) -> Figures:
    rounds = [measure(server) for _ in range(server.options.rounds)]
    return {name: statistics.median(figures[name] for figures in rounds) for name in rounds[0]}


def measure_gets(server: Server, keys: range | None = None) -> Figures:
    before, cpu = server.stats(), server.cpu_seconds()
    gets = server.read(keys or on_flash(server))["Count"]
    cpu, after = server.cpu_seconds() - cpu, server.stats()
    names = {"hits": "get_hits", "from_flash": "get_extstore", "reads": "extstore_objects_read"}
    shares = {figure: (after[name] - before[name]) / gets for figure, name in names.items()}
    return {"gets": gets, "cpu_us_per_get": cpu / gets * 1e6, **shares}


def measure_latency(server: Server) -> Figures:
    """The p99 of 4,000 gets per second from RAM, without and with clients that read the disk."""
    in_ram = range(server.fitting(), server.fitting() + 1000)
    server.memtier(in_ram, f"-c 1 --ratio 1:0 --key-pattern P:P -n {len(in_ram)}", size=100)

    def p99() -> float:
        report = server.read(in_ram, "-c 4 --rate-limiting 1000")
        return float(report["Percentile Latencies"]["p99.00"]) * 1000

    idle = p99()
    others = threading.Thread(target=server.read, args=[on_flash(server)])
    others.start()
    busy = p99()
    others.join()
    return {"idle_p99_us": idle, "busy_p99_us": busy, "p99_ratio": busy / idle}


def disk(server: Server) -> Figures:
    count = server.fitting()
    with server.running():
        server.write(count)
        misses = measure_gets(server, range(count, count + 10_000_000))
        with server.without_page_cache():
            figures = median_of(server, measure_gets) | median_of(server, measure_latency)
    return {**figures, "reads_per_million_misses": misses["reads"] * 1e6}


def cache(server: Server) -> Figures:
    with server.running(*["--flash-buffered"] if "ringcached" in server.command[0] else []):
        server.write(server.fitting())
        return median_of(server, measure_gets)


def overwrite(server: Server) -> Figures:
    count = server.records_in(0.7, 200)
    with server.running():
        server.write(count, FAST_BYTES_PER_SECOND)
        server.write(count, FAST_BYTES_PER_SECOND, "R:R")
        before = server.stats()["extstore_bytes_written"]
        server.write(count + WRITERS, FAST_BYTES_PER_SECOND, "R:R")
        written = server.stats()["extstore_bytes_written"] - before
        held = 100 * server.held(count)
    return {"held_percent": held, "disk_per_byte": written / count / (KEY_BYTES + server.size)}


def restart(server: Server) -> Figures:
    count, flags = server.fitting(), ["-e", f"{server.folder}/memory"]
    with server.running(*flags, stop=signal.SIGUSR1):
        server.write(count)
        before = server.held(count)
    with server.running(*flags):
        return {"kept_percent": 100 * server.held(count) / before}


ROWS: dict[str, Callable[[Server], Figures]] = {
    row.__name__: row for row in [capacity, loss, disk, cache, overwrite, restart]
}


def main() -> None:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    add = parser.add_argument
    add("folder", type=Path, help="a folder on the disk to measure")
    add("--servers", nargs="+", default=["memcached", "ringcached"], help="programs, with flags")
    add("--memtier", default="memtier_benchmark")
    add("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    add("--sizes", nargs="+", type=int, default=[200, 1000, 8000, 100_000], help="of values")
    add("--memory-mib", type=int, default=64)
    add("--file-mib", type=int, default=1024)
    add("--seconds", type=int, default=1, help="of each measurement of gets")
    add("--rounds", type=int, default=3, help="of which a figure of gets is the median")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stops the server too.
    for row, size in ((row, size) for row in options.rows for size in options.sizes):
        for program in options.servers:
            with tempfile.TemporaryDirectory(dir=options.folder) as folder:
                figures = ROWS[row](Server(options, program, size, Path(folder)))
            head = {"row": row, "size": size, "server": Path(program).name}
            print(json.dumps(head | {n: round(v, 3) for n, v in figures.items()}), flush=True)


if __name__ == "__main__":
    main()
