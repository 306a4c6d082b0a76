"""The rows that check what sites keep through faults. A violation raises an error."""

import argparse
import contextlib
import random
import signal
import threading
import time
from dataclasses import dataclass, field
from functools import partial

from deployment import Shape, Site, deployed, store, wait_for
from network import Network

KEYS = 300
SAFE_FLAGS = "-t 1 --replicas 1 --min-replicas 1 --replication-mode semi-sync --balance off"


@dataclass
class Counters:
    """What the writers know about their own keys."""

    acknowledged: dict[str, int] = field(default_factory=dict)
    # The last write of these has failed, so the cluster may have evicted them.
    in_doubt: set[str] = field(default_factory=set)

    def allows(self, key: str, reply: str) -> bool:
        if reply[0] == "=":
            return int(reply[1:]) >= self.acknowledged[key]
        return key in self.in_doubt


class Writer(threading.Thread):
    """Changes the keys that all sites share, and raises counters of its own."""

    def __init__(self, site: Site, run: int, counters: Counters) -> None:
        super().__init__(daemon=True)
        self.site, self.number = site, run * 10**9
        self.random = random.Random(run * 64 + site.number)
        self.counters = counters
        self.is_stopped = threading.Event()

    def run(self) -> None:
        while not self.is_stopped.is_set():
            with contextlib.suppress(OSError):
                client = self.site.client(self.random.randrange(self.site.shape.nodes))
                while not self.is_stopped.wait(0.005):
                    self.number += 1
                    own = f"own{self.site.number}:{self.random.randrange(KEYS)}"
                    key = f"shared:{self.random.randrange(KEYS)}"
                    value = f"{self.site.number}:{self.number}"
                    change = self.random.choice([store(key, value), store(key, value), f"md {key}"])
                    self.counters.in_doubt.add(own)
                    if client.ask([store(own, str(self.number)), change])[0] == "HD":
                        self.counters.acknowledged[own] = self.number
                        self.counters.in_doubt.discard(own)
            time.sleep(0.02)


def disturb(network: Network, sites: list[Site], chance: random.Random) -> None:
    """Cuts off one site. Meanwhile, each site loses a node or its bridge, or moves slots."""
    network.isolate(chance.choice(sites).number)
    for site in chance.sample(sites, len(sites)):
        time.sleep(chance.random() / 2)
        fault = chance.choice(["node", "bridge", "move"])
        if fault == "move":
            first, group = chance.randrange(12_000), chance.choice(site.cluster()["groups"])
            site.control(f"cluster move {first}-{first + 4000} {group['primary']}")
        else:
            site.restart(f"node{chance.randrange(site.shape.nodes)}" if fault == "node" else fault)
        if chance.random() < 0.3:
            network.isolate(0)
    time.sleep(chance.random())
    network.isolate(0)


def have_converged(sites: list[Site], counters: Counters) -> bool:
    keys = [*counters.acknowledged, *(f"shared:{key}" for key in range(KEYS))]
    first, *others = (site.client().ask(f"mg {key} v" for key in keys) for site in sites)
    is_new = map(counters.allows, counters.acknowledged, first)
    return all(is_new) and all(other == first for other in others)


def are_idle(sites: list[Site]) -> bool:
    def writes() -> list[float]:
        return [site.stat("cmd_set") + site.metric("changes_total") for site in sites]

    before = writes()
    time.sleep(1)
    return all(site.is_drained() for site in sites) and writes() == before


def converge(options: argparse.Namespace) -> None:
    """Three sites of two groups each, with 40 ms round trips and 1 % loss."""
    for turn, transport in enumerate(options.transports):
        shape = Shape(3, 4, SAFE_FLAGS, transport=transport, delay_ms=20, loss_percent=1)
        runs = range(1 + turn, 1 + options.runs, len(options.transports))
        counters = Counters()
        with deployed(shape, options) as (network, sites):
            for run in runs:
                writers = [Writer(site, run, counters) for site in sites]
                for writer in writers:
                    writer.start()
                disturb(network, sites, random.Random(run))
                for writer in writers:
                    writer.is_stopped.set()
                    writer.join()
                    wait_for("a healthy cluster", partial(writer.site.control, "cluster wait"))
                wait_for(f"run {run} to converge", partial(have_converged, sites, counters))
                wait_for(f"the end of all writes in run {run}", lambda: are_idle(sites))
        print(f"converge, {transport}: {len(runs)} runs, equal sites and no writes when idle")


def outage(options: argparse.Namespace) -> None:
    """Two full caches without a network. Each site deletes keys that the other one keeps reading."""
    keys, shape = range(5000), Shape(flags="-m 64", send="deletes")
    with deployed(shape, options) as (network, sites):
        clients = [site.client() for site in sites]

        def hits(at: int, prefix: str) -> int:
            return clients[at].ask(f"mg {prefix}:{key}" for key in keys).count("HD")

        for client in clients:
            client.ask(store(f"{it}:{key}", "old") for it in ("0", "1", "kept") for key in keys)
        network.isolate(1)
        for site in sites:
            site.load("-c 1 --pipeline 16 -d 1000 --rate-limiting 5000 --test-time 86400")
        for second in range(options.outage):
            began = time.monotonic()
            for at, client in enumerate(clients):
                client.ask(f"md {at}:{key}" for key in keys[second :: options.outage])
                if min(hits(at, str(1 - at)), hits(at, "kept")) < len(keys):
                    raise AssertionError("a key in use was evicted, so this run shows nothing")
            time.sleep(max(began + 1 - time.monotonic(), 0))
        network.isolate(0)
        began = time.monotonic()
        wait_for(
            "the deletes",
            lambda: hits(0, "kept") + hits(1, "kept") and hits(0, "1") + hits(1, "0") == 0,
        )
        gaps, evictions = sum(it.metric("gaps_total") for it in sites), sites[0].stat("evictions")
        if gaps or hits(0, "kept") + hits(1, "kept") < 2 * len(keys):
            raise AssertionError(f"{gaps} gaps, or a site has lost other keys")
        print(
            f"outage of {options.outage} s, {evictions} evictions at a site: no deleted key remains "
            f"after {time.monotonic() - began:.1f} s, and all others do"
        )


def resume(options: argparse.Namespace) -> None:
    """The bytes that a replica receives after a pause, at a site that receives all its records."""
    shape = Shape(nodes=3, flags="-m 512 --replicas 2", links=[(1, 2)], delay_ms=1, mtu=60_000)
    with deployed(shape, options) as (_, (source, site)):
        value, client = "x" * 1000, source.client()
        client.ask(store(f"key:{key:06}", value) for key in range(100_000))
        wait_for("the records", lambda: site.client().ask(["mg key:099999"]) == ["HD"])
        primary = site.links.index(site.cluster()["groups"][0]["primary"])
        replica = 2 if primary == 1 else 1

        def received() -> int:
            return int(site.client(replica).stats("replication")["received_bytes"])

        time.sleep(2)
        before = received()
        site.processes[f"node{replica}"].send_signal(signal.SIGSTOP)
        time.sleep(8)
        client.ask(store(f"key:{key:06}", value) for key in range(0, 100_000, 10))
        wait_for(
            "the changes", lambda: source.metric("changes_total") >= 110_000 and source.is_drained()
        )
        site.processes[f"node{replica}"].send_signal(signal.SIGCONT)
        wait_for("the replica", lambda: received() - before > 10_000 * 1010)
        time.sleep(2)
        print(f"resume: {(received() - before) / (10_000 * 1010):.2f} times the changed bytes")
