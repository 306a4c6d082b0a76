#!/usr/bin/env python3
"""Checks and measures a cluster of many real nodes on one machine. It needs root and iproute2."""

import argparse
import os
import signal
import statistics
import sys
import threading
import time
from pathlib import Path

from nodes import Client, Nodes, cluster, seconds_until

KEYS = [f"key:{number}" for number in range(3000)]


def check(holds: bool, failure: str) -> None:
    if not holds:
        sys.exit(failure)


def plain_primaries(nodes: Nodes) -> list[int]:
    return nodes.having(lambda it: it["role"] == "primary" and not it["is_voter"])


def write_all(client: Client, value: str) -> bool:
    return set(client.ask([f"ms {key} {len(value)}\r\n{value}" for key in KEYS])) == {"HD"}


def read_all(client: Client) -> set[str]:
    return set(client.ask([f"mg {key} v" for key in KEYS]))


def idle(nodes: Nodes, options: argparse.Namespace) -> None:
    """The cost of a cluster without requests, and whether any node counts as down."""
    plain = nodes.having(lambda it: not it["is_voter"])
    epoch, sample = nodes.status(0)["epoch"], plain[len(plain) // 2]
    sent, used, began = nodes.sent_bytes(sample), nodes.cpu_seconds(), time.monotonic()
    time.sleep(options.seconds)
    seconds = time.monotonic() - began
    cores = {node: (now - used[node]) / seconds for node, now in nodes.cpu_seconds().items()}
    rate = (nodes.sent_bytes(sample) - sent) / (time.monotonic() - began)
    threads = (len(os.listdir(f"/proc/{it.pid}/task")) for it in nodes.processes.values())
    print(
        f"idle, {len(cores)} nodes: {sum(cores.values()):.2f} cores; a node that does not vote has "
        f"{statistics.median(threads):.0f} threads, takes "
        f"{100 * statistics.median(cores[it] for it in plain):.2f} % of a core and sends "
        f"{rate / 1000:.1f} kB/s; the busiest voter takes {100 * max(cores.values()):.1f} %"
    )
    check(nodes.status(0)["epoch"] == epoch, "the topology has changed")


def link(nodes: Nodes, _: argparse.Namespace) -> None:
    """The time until a third node names a broken link: an idle one, then one that clients use."""
    primaries = plain_primaries(nodes)

    def is_named() -> bool:
        problems = nodes.status(primaries[1])["verdict"]["problems"]
        return any(problem["kind"] == "broken_link" for problem in problems)

    for is_used, first in ((False, 0), (False, 2), (False, 3), (True, 4), (True, 5)):
        ends = primaries[first], primaries[first + len(primaries) // 3]
        client = Client(ends[0])
        if is_used:
            read_all(client)
        with nodes.broken_link(*ends):
            reader = threading.Thread(target=read_all if is_used else id, args=[client])
            reader.start()
            seconds = seconds_until(is_named, 20, pause=0.1)
        reader.join()
        print(f"link, {'used' if is_used else 'idle'}: named after {seconds:.2f} s")
        seconds_until(nodes.is_balanced, 30, pause=1)


def flush(nodes: Nodes, _: argparse.Namespace) -> None:
    """Whether `flush_all` reaches all primaries while another client writes."""
    first, second = (Client(node) for node in plain_primaries(nodes)[:2])
    done = threading.Event()

    def write() -> None:
        while not done.is_set():
            second.ask([f"ms other:{number} 1\r\nx" for number in range(200)])
            time.sleep(0.05)

    writer = threading.Thread(target=write, daemon=True)
    writer.start()
    for _round in range(5):
        check(write_all(first, "old"), "a write has failed")
        began = time.monotonic()
        check((reply := first.ask(["flush_all"])) == ["OK"], f"flush_all: {reply}")
        seconds = time.monotonic() - began
        check(read_all(first) == {"EN"}, "a record has survived the flush")
    done.set()
    writer.join()
    print(f"flush: the last of 5 took {seconds:.2f} s")


def zone(nodes: Nodes, _: argparse.Namespace) -> None:
    """The time until all keys are served after a zone was killed, and whether any is lost."""
    victims = nodes.having(lambda it: it["zone"] == "c")
    client = Client(next(it for it in plain_primaries(nodes) if it not in victims))
    check(write_all(client, "before"), "a write has failed")
    began = time.monotonic()
    nodes.kill(victims)
    seconds_until(lambda: read_all(client) == {"before"}, 30)
    reads = time.monotonic() - began
    seconds_until(lambda: write_all(client, "after"), 30)
    writes = time.monotonic() - began
    print(
        f"zone: {len(victims)} nodes killed; all keys read after {reads:.2f} s, written after {writes:.2f} s"
    )
    check(len(nodes.having(bool)) == len(nodes.processes), "a running node counts as down")


def hold(nodes: Nodes, options: argparse.Namespace) -> None:
    """Keeps the cluster running, for experiments in its namespace."""
    print(
        f"nsenter --net --target {os.getpid()}; the admin sockets are in {nodes.folder}", flush=True
    )
    time.sleep(options.seconds)


ROWS = {row.__name__: row for row in (idle, link, flush, zone, hold)}


def main() -> None:
    rows = "\n".join(f"  {name:6} {row.__doc__}" for name, row in ROWS.items())
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, epilog=rows, formatter_class=formatter)
    add = parser.add_argument
    add("rows", choices=ROWS, nargs="+")
    add("--programs", type=Path, default="target/release", help="folder of the programs")
    add("--nodes", type=int, nargs="+", default=[48, 96], help="sizes; all but the last for idle")
    add("--seconds", type=float, default=30, help="of idle and hold")
    add("--flags", default="", help="further flags of the nodes")
    options = parser.parse_args()
    if min(options.nodes) < 20:
        parser.error("--nodes needs at least 20")
    if not os.environ.get("RINGCACHE_IS_ISOLATED"):
        command = ["unshare", "--net", sys.executable, "-B", *sys.argv]
        os.execvpe("unshare", command, {**os.environ, "RINGCACHE_IS_ISOLATED": "1"})
    # Exits through the cleanup, which stops the nodes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with cluster(options.programs.resolve(), options.flags.split()) as nodes:
        for size in options.nodes:
            nodes.grow(size)
            for name in options.rows:
                if name == "idle" or size == options.nodes[-1]:
                    ROWS[name](nodes, options)
                    sys.stdout.flush()


if __name__ == "__main__":
    main()
