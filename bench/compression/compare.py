#!/usr/bin/env python3
"""Measures --compress, and prints a Markdown table.

capacity  an application that stores after each miss: ratios to memcached, also for a client that
          compresses with zlib
job       one connection loads records into a primary at full speed, while memtier_benchmark is
          another client: with the flag, and without it
"""

import argparse
import itertools
import json
import os
import random
import shlex
import socket
import statistics
import subprocess
import tempfile
import time
import zlib
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import packages

MIB = 1 << 20
CAPACITY_MIB, JOB_MIB = 64, 256
KEYS_PER_GET = 50
JOB_SECONDS = 5
BATCH_BYTES = 256 << 10


class Server:
    """One connection to a running server."""

    def __init__(self, process: subprocess.Popen[bytes], port: int) -> None:
        self.process, self.port, self.socket = process, port, socket.socket()
        while self.socket.connect_ex(("127.0.0.1", port)):
            if process.poll() is not None:
                raise SystemExit(f"{process.args!r} did not start")
            time.sleep(0.02)
        self.socket.settimeout(60)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.replies = self.socket.makefile("rb")

    def stats(self, group: str = "") -> dict[str, int]:
        self.socket.sendall(f"stats {group}\r\n".encode())
        lines = (line.decode().split() for line in iter(self.replies.readline, b"END\r\n"))
        return {words[1]: int(words[-1]) for words in lines if words[-1].isdigit()}

    def cpu_nanos(self) -> int:
        threads = Path(f"/proc/{self.process.pid}/task").glob("*/schedstat")
        return sum(int(thread.read_text().split()[0]) for thread in threads)

    def resident_pages(self) -> int:
        return int(Path(f"/proc/{self.process.pid}/statm").read_text().split()[1])


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as free:
        return int(free.getsockname()[1])


@contextmanager
def running(command: str, port: int = 0, workers: int = 2) -> Iterator[Server]:
    port = port or free_port()
    command += f" -l 127.0.0.1 -p {port} -U 0 -t {workers}" + " -u root" * (os.geteuid() == 0)
    with subprocess.Popen(shlex.split(command), stderr=subprocess.DEVNULL) as process:
        try:
            yield Server(process, port)
        finally:
            process.kill()


def sets(records: Iterable[tuple[bytes, bytes]]) -> bytes:
    return b"".join(b"set %s 0 0 %d noreply\r\n%s\r\n" % (k, len(v), v) for k, v in records)


def read_through(server: Server, prefix: bytes, values: list[bytes], reads: list[int]) -> int:
    """Checks each hit, stores after each miss, and returns the number of misses."""
    misses, stores = 0, b""
    for at in range(0, len(reads), KEYS_PER_GET):
        numbers = reads[at : at + KEYS_PER_GET]
        wanted = {b"%s%d" % (prefix, it): values[it % len(values)] for it in numbers}
        server.socket.sendall(stores + b"get %s\r\n" % b" ".join(wanted))
        for line in iter(server.replies.readline, b"END\r\n"):
            _, key, _, length = line.split()
            if server.replies.read(int(length) + 2)[:-2] != wanted.pop(key):
                raise SystemExit(f"a wrong value for {key!r}")
        misses, stores = misses + len(wanted), sets(wanted.items())
    return misses


def capacity(options: argparse.Namespace, kind: str) -> Iterator[tuple[str, list[float]]]:
    prefix, plain = packages.KINDS[kind][0], packages.values(kind)
    keys = int(12 * CAPACITY_MIB * MIB / (statistics.fmean(map(len, plain)) + len(prefix) + 53))
    weights = list(itertools.accumulate(rank**-0.8 for rank in range(1, keys + 1)))
    reads = random.Random(7).choices(range(keys), cum_weights=weights, k=2 * keys)
    warming, counted = reads[: keys * 3 // 2], reads[keys * 3 // 2 :]
    began = time.process_time_ns()
    deflated = [zlib.compress(value) for value in plain]
    middle = time.process_time_ns()
    for value in deflated:
        zlib.decompress(value)
    deflating, inflating = middle - began, time.process_time_ns() - middle

    def measure(program: str, values: list[bytes]) -> list[int]:
        with running(f"{program} -m {CAPACITY_MIB}") as server:
            read_through(server, prefix, values, warming)
            before = server.cpu_nanos()
            misses = read_through(server, prefix, values, counted)
            cpu = server.cpu_nanos() - before
            of_zlib = (misses * deflating + (len(counted) - misses) * inflating) // len(values)
            both = cpu + of_zlib * (values is deflated)
            return [server.stats()["curr_items"], misses, cpu, both, server.resident_pages()]

    control = measure(options.memcached, plain)
    for name, program, values in [
        ("`--compress`", f"{options.ringcached} --compress", plain),
        ("memcached, zlib in the client", options.memcached, deflated),
    ]:
        yield name, [own / it for own, it in zip(measure(program, values), control, strict=True)]


def batches(kind: str) -> Iterator[bytes]:
    """Endless pipelines of new records, each of which ends with a reply."""
    values = packages.values(kind)
    count = int(BATCH_BYTES / statistics.fmean(map(len, values)))
    parts = (enumerate(values[at : at + count]) for at in range(0, len(values), count))
    patterns = [sets((b"@@@@@@:%d" % at, it) for at, it in part) + b"mn\r\n" for part in parts]
    pieces = itertools.cycle([pattern.split(b"@@@@@@") for pattern in patterns])
    return ((b"%06d" % number).join(between) for number, between in enumerate(pieces))


def load(server: Server, source: Iterator[bytes], end: float) -> tuple[int, float]:
    """Keeps eight batches on their way. Returns their bytes, and the longest time for one."""
    sent, longest, last = 0, 0.0, time.monotonic()
    server.socket.sendall(b"mn\r\n" * 8)
    for batch in itertools.takewhile(lambda _: time.monotonic() < end, source):
        server.socket.sendall(batch)
        if server.replies.readline() != b"MN\r\n":
            raise SystemExit("a write has failed")
        now = time.monotonic()
        sent, longest, last = sent + len(batch), max(longest, now - last), now
    for _ in range(8):
        server.replies.readline()
    return sent, longest


def other_client(options: argparse.Namespace, port: int) -> float:
    """Returns the p99 of 1,000 requests per second, in milliseconds."""
    with tempfile.NamedTemporaryFile("r") as report:
        flags = f"-s 127.0.0.1 -p {port} -P memcache_text -t 1 -c 4 --rate-limiting 250 -d 500"
        flags += f" --key-maximum 100 --test-time {JOB_SECONDS} --json-out-file {report.name}"
        subprocess.run([options.memtier, *flags.split()], check=True, capture_output=True)
        return float(json.load(report)["ALL STATS"]["Totals"]["Percentile Latencies"]["p99.00"])


def job(options: argparse.Namespace, kind: str) -> Iterator[tuple[str, list[float]]]:
    source = batches(kind)
    for name, flag in [("`--compress`", "--compress"), ("no flag", "")]:
        program, port = f"{options.ringcached} -m {JOB_MIB} {flag}", free_port()
        with (
            running(f"{program} --replication-port {port}") as primary,
            running(f"{program} --replica-of 127.0.0.1:{port}") as replica,
            ThreadPoolExecutor() as threads,
        ):
            time.sleep(1)
            load(primary, itertools.islice(source, JOB_MIB * MIB // BATCH_BYTES), float("inf"))
            watcher, lag = Server(primary.process, primary.port), 0
            other = threads.submit(other_client, options, primary.port)
            loading = threads.submit(load, primary, source, time.monotonic() + JOB_SECONDS)
            while not loading.done():
                lag = max(lag, watcher.stats("replication")["lag_ms"])
                time.sleep(0.1)
            (sent, longest), p99 = loading.result(), other.result()
            time.sleep(1)
            kept = 100 * replica.stats()["curr_items"] / primary.stats()["curr_items"]
            yield name, [sent / JOB_SECONDS / 1e6, 1000 * longest, p99, lag, kept]


TABLES = {
    "capacity": (capacity, "records | misses | server's CPU | with the client's zlib | memory"),
    "job": (job, "MB/s | longest wait, ms | other's p99, ms | lag, ms | on the replica, %"),
}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("table", choices=TABLES)
    parser.add_argument("--kinds", nargs="+", choices=packages.KINDS, default=packages.KINDS)
    parser.add_argument("--runs", type=int, default=3, help="cells are their median")
    parser.add_argument("--ringcached", default="target/release/ringcached")
    parser.add_argument("--memcached", default="memcached")
    parser.add_argument("--memtier", default="memtier_benchmark")
    options = parser.parse_args()
    measure, columns = TABLES[options.table]
    print(f"| values | server | {columns} |\n" + "|---" * (3 + columns.count("|")) + "|")
    for kind in options.kinds:
        runs = [dict(measure(options, kind)) for _ in range(options.runs)]
        for name in runs[0]:
            medians = map(statistics.median, zip(*(run[name] for run in runs), strict=True))
            cells = (f"{it:.{2 if it < 10 else 0}f}" for it in medians)
            print(f"| {kind} | {name} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
