"""The rows that measure lag, hit ratio and memory."""

import argparse
import itertools
import random
import re
import time
from pathlib import Path

from deployment import Shape, Site, deployed, store, wait_for

CONNECTIONS = 10


def probe_lags(source: Site, target: Site, seconds: float) -> list[float]:
    """Sets a key every 10 ms, and looks for those in flight every millisecond."""
    writer, reader = source.client(), target.client()
    sent: dict[int, float] = {}
    lags, began, number = [], time.monotonic(), 0
    while sent or time.monotonic() < began + seconds:
        if number < 100 * min(time.monotonic() - began, seconds):
            number += 1
            writer.ask([store(f"probe:{number}", "x")])
            sent[number] = time.monotonic()
        oldest = list(sent)[:8]
        for key, reply in zip(oldest, reader.ask(f"mg probe:{key}" for key in oldest)):
            if reply == "HD" or time.monotonic() > sent[key] + 10:
                lags.append(1000 * (time.monotonic() - sent.pop(key)))
        time.sleep(0.001)
    return sorted(lags)


def lag(options: argparse.Namespace) -> None:
    """From a write's reply until the other site serves it, with a round trip of 80 ms."""
    for transport, loss in itertools.product(options.transports, options.losses):
        shape = Shape(flags=options.flags, transport=transport, loss_percent=loss)
        with deployed(shape, options) as (_, (source, target)):
            source.load(
                f"-c {CONNECTIONS} --pipeline 16 -d {options.value_bytes} --key-maximum 200000 "
                f"--rate-limiting {options.writes // CONNECTIONS} --test-time 86400"
            )
            time.sleep(5)
            before, began = source.stat("cmd_set"), time.monotonic()
            lags = probe_lags(source, target, options.seconds)
            rate = (source.stat("cmd_set") - before) / (time.monotonic() - began)
            p50, p99 = (lags[len(lags) * percent // 100] for percent in (50, 99))
            print(
                f"lag, {transport}, {loss:g} % loss, {rate:.0f} writes/s: {p50=:.0f} ms, {p99=:.0f} ms"
            )


def hits(options: argparse.Namespace) -> None:
    """Two sites fill the same keys. A third one alone gets the first one's reads, and all deletes."""
    shape = Shape(3, flags="-m 32", send="deletes", links=[(1, 2), (2, 1)])
    with deployed(shape, options) as (_, sites):
        chance, keys, value = random.Random(1), range(100_000), "x" * 1000
        weights = list(itertools.accumulate(1 / (key + 1) ** 0.9 for key in keys))
        clients, counts, steps = [site.client() for site in sites], [0, 0, 0], 3000
        for step in range(steps):
            for places in ([0, 2], [1]):
                read = chance.choices(keys, cum_weights=weights, k=100)
                changed = chance.choices(keys, cum_weights=weights, k=1)
                for at in places:
                    replies = clients[at].ask(f"mg k{key}" for key in read)
                    missed = [key for key, reply in zip(read, replies) if reply != "HD"]
                    clients[at].ask(store(f"k{key}", value) for key in missed)
                    counts[at] += replies.count("HD") if step >= steps // 2 else 0
                for at in (places[0], 2):
                    clients[at].ask(f"md k{key}" for key in changed)
        linked, _, alone = (count / (steps // 2) for count in counts)
        print(f"hits: {linked:.1f} % at one of two sites, {alone:.1f} % at a single one")


def memory(options: argparse.Namespace) -> None:
    """The bridge's peak while it fills a spool of 1 GiB, and then sends it."""
    shape = Shape(flags="-m 256", links=[(1, 2)], delay_ms=1, mtu=60_000)
    with deployed(shape, options) as (network, (source, _)):
        network.isolate(2)
        source.load("-c 1 --pipeline 16 -d 10000 --rate-limiting 5000 --test-time 86400")
        wait_for("a full spool", lambda: source.metric("spool_bytes") >= 1 << 30)
        source.kill("load")
        network.isolate(0)
        wait_for("an empty spool", source.is_drained)
        status = Path(f"/proc/{source.processes['bridge'].pid}/status").read_text()
        peak = int(re.findall(r"VmHWM:\s*(\d+)", status)[0])
        print(f"memory: {peak / 1024:.0f} MiB with a spool of 1 GiB")
