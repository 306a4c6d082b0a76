"""Writes the fixtures of a release with that release's programs. See README.md."""

import gzip
import json
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

DAY = 86_400
IMPORT_MTIME = 1_700_000_000
MEMORY_BYTES = 8 << 20
NODE_PORT = 21_211
PROGRAMS = Path(sys.argv[1]).resolve()
OUT = Path(sys.argv[2]).resolve()
PROCESSES = ExitStack()
USED_KEYS = 30_000


def spawn(program: str, *arguments: str) -> subprocess.Popen[bytes]:
    process = subprocess.Popen([PROGRAMS / program, *arguments])
    PROCESSES.callback(process.kill)
    return process


def wait_for(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.1)


def compress(path: Path, data: bytes) -> None:
    path.write_bytes(gzip.compress(data, mtime=0))


def value_of(pattern: str, length: int) -> bytes:
    return (pattern * (length // len(pattern) + 1)).encode()[:length]


class Node:
    """A node with a memory file, and the values that it must have."""

    def __init__(self, name: str, port: int, *flags: str) -> None:
        self.name = name
        self.values: dict[str, tuple[str, int]] = {}
        self.process = spawn(
            "ringcached",
            *f"-l 127.0.0.1 -p {port} -t 2 -m 8 -e {name} --admin-socket {name}.admin".split(),
            *flags,
        )
        wait_for(Path(f"{name}.admin").exists)
        self.stream = socket.create_connection(("127.0.0.1", port)).makefile("rwb")

    def ask(self, line: str, value: bytes | None = None) -> str:
        self.stream.write(line.encode() + b"\r\n" + (b"" if value is None else value + b"\r\n"))
        self.stream.flush()
        return self.stream.readline().decode().strip()

    def control(self, *arguments: str) -> dict[str, Any]:
        command = [str(PROGRAMS / "ringctl"), "--socket", f"{self.name}.admin", "--json"]
        return dict(json.loads(subprocess.check_output([*command, *arguments])))

    def set(self, key: str, length: int, flags: str = "") -> None:
        self.values[key] = (f"{key[:12]}/{length};", length)
        assert self.ask(f"ms {key} {length} {flags}", value_of(*self.values[key])) == "HD"

    def list_records(self, path: Path) -> None:
        """Reads every key that was ever stored, and writes what the node answers."""
        lines = [str(int(time.time()))]
        for key, (pattern, length) in self.values.items():
            reply = self.ask(f"mg {key} v f c t u").split()
            if reply == ["EN"]:
                lines.append(key)
                continue
            assert self.stream.read(int(reply[1]) + 2) == value_of(pattern, length) + b"\r\n"
            flags, cas, ttl = (word[1:] for word in reply[2:5])
            lines.append(f"{key} {flags} {cas} {ttl} {length} {pattern}")
        compress(path, "\n".join(lines).encode())

    def save(self) -> None:
        """Stops the node gracefully, and copies its files without the hole at their end."""
        folder = OUT / self.name
        folder.mkdir(parents=True)
        self.list_records(folder / "records.gz")
        if Path(f"{self.name}.node").exists():
            status = self.control("status")["replication"]
            names = ("node", "incarnation", "history", "followed_history", "positions")
            (folder / "status.json").write_text(json.dumps({name: status[name] for name in names}))
            shutil.copy(f"{self.name}.node", folder / "node")
        self.process.send_signal(signal.SIGUSR1)
        assert self.process.wait() == 0
        with open(self.name, "rb") as file:
            compress(folder / "memory.gz", file.read(64 << 20).rstrip(b"\0"))
            length = file.seek(0, os.SEEK_END).to_bytes(8, "little")
            file.seek(40 << 30)
            if catalog := file.read(64 << 20).rstrip(b"\0"):
                compress(folder / "catalog.gz", length + catalog)
        shutil.copyfile(f"{self.name}.meta", folder / "memory.meta")


def write_first(node: Node) -> None:
    for number in range(20):
        node.set(f"flushed{number}", 30)
    assert node.ask("flush_all") == "OK"
    for number in range(120):
        expiry = [0, 20 * DAY, int(time.time()) + 90 * DAY][number % 3]
        flags = [0, 1, 2**32 - 1, 77][number % 4]
        node.set(f"small{number}", number * 7 % 300, f"F{flags} T{expiry}")
    # Around the sizes of a page and a slab, where the layout of large records matters.
    for length in (4_000, 8_100, 8_150, 16_300, 16_344, 65_500, 70_000, 300_000):
        node.set(f"large{length}", length, "F5")
    node.set("k" * 250, 1)
    node.set("chosen-cas", 9, "E12345")
    node.set("hour", 9, "T3600")


def write_second(node: Node) -> None:
    for number in range(0, 120, 10):
        assert node.ask(f"delete small{number}") == "DELETED"
        assert node.ask(f"touch small{number + 1} {10 * DAY}") == "TOUCHED"
        node.set(f"small{number + 2}", 500 + number)
        node.set(f"later{number}", 40)
    assert node.ask("delete large70000") == "DELETED"
    node.set("large8100", 20_000)


def write_backups(node: Node, name: str, *flags: str) -> None:
    folder = OUT / "backups"
    folder.mkdir(parents=True, exist_ok=True)
    for file, codec in ((name, []), (f"{name}-lz4", ["--compress"])):
        node.control("backup", file, *codec, *flags)
        compress(folder / f"{file}.gz", Path(file).read_bytes())
    node.list_records(folder / f"{name}.records.gz")


def write_pair(has_bridge: bool) -> None:
    def start(name: str, port: int, *flags: str) -> Node:
        own = f"--replication-port {port + 1} --node-file {name}.node --log-changes"
        return Node(name, port, *own.split(), *flags)

    primary = start("primary", NODE_PORT)
    replica = start("replica", NODE_PORT + 2, "--replica-of", f"127.0.0.1:{NODE_PORT + 1}")
    replica.values = primary.values
    write_first(primary)
    write_backups(primary, "full")
    write_second(primary)
    write_backups(primary, "changes", "--since", "full")
    assert primary.ask(f"flush_all {25 * DAY}") == "OK"
    time.sleep(2)
    if has_bridge:
        Node("target", NODE_PORT + 6)
        os.environ["CACHE"] = f"127.0.0.1:{NODE_PORT + 6}"
        os.environ["NODE"] = f"127.0.0.1:{NODE_PORT + 1}"
        write_checkpoint("cache", lambda: time.sleep(2))
    replica.save()
    primary.save()


def write_full() -> None:
    """Fills a node to just below its first eviction."""

    def fill(node: Node, count: int) -> int:
        for number in range(count):
            node.set(f"key{number}", 20_000 if number % 40 == 0 else 2_000 + number % 1_000)
            if number % 10 == 0 and node.control("status")["evictions"]:
                return number
        return count

    fitting = fill(Node("trial", NODE_PORT + 4), 10_000)
    node = Node("full-cache", NODE_PORT + 5)
    assert fill(node, fitting - 40) == fitting - 40
    node.save()


def write_compressed() -> None:
    """Stores twice the node's memory, slowly enough for its compression."""
    node = Node("compressed", NODE_PORT + 7, "--compress")
    node.set("long", 900_000)
    for number in range(3_000):
        node.set(f"key{number}", 60_000 if number % 20 == 0 else 2_000 + number % 1_000)
        time.sleep(0.002)
    assert node.control("status")["evictions"] == 0
    node.save()


def write_used(name: str, port: int, turnovers: int, *flags: str) -> None:
    """Serves keys of skewed popularity until the misses have filled the memory several times."""
    node = Node(name, port, *flags)
    dice = random.Random(1)
    written = 0
    while written < turnovers * MEMORY_BYTES:
        number = int(USED_KEYS * dice.random() ** 3)
        key = f"key{number}"
        choice = dice.randrange(40)
        if choice == 0:
            node.ask(f"delete {key}")
        elif choice == 1:
            node.ask(f"touch {key} {10 * DAY}")
        elif choice == 2 or node.ask(f"mg {key}") == "EN":
            # Most records are in slabs, and the others in both kinds of extents.
            length = {0: 20_000, 1: 3_000}.get(number % 100, 600 + number % 800)
            ttl = dice.choice([0, 0, 0, 1, 3_600, 20 * DAY])
            node.set(key, length, f"F{number % 3} T{ttl}")
            written += length
    # No record may expire between the list and the stop.
    time.sleep(3)
    assert node.control("status")["evictions"] > 0
    node.save()


def write_used_caches() -> None:
    write_used("used-cache", NODE_PORT + 8, 4)
    if b"--compress" in subprocess.check_output([PROGRAMS / "ringcached", "--help"]):
        # The values shrink so much that only the excepted ones can fill the memory.
        write_used("used-compressed", NODE_PORT + 9, 3, "--compress", "--compress-except=key1")


def write_secrets() -> None:
    folder = OUT / "secrets"
    folder.mkdir()
    Path("old").write_text("only for the tests of Ringcache\n")
    for command in ("add old both", "retire both new", "proxy new proxy"):
        assert spawn("ringctl", "secret", *command.split()).wait() == 0
    for name in ("old", "both", "new", "proxy"):
        shutil.copyfile(name, folder / name)


def write_setup() -> None:
    """The directory of a cluster with a witness, in which one machine was replaced."""
    first = "a b c --witness w --memory 1g --client jump -- -I 2m"
    for arguments in (first, "--replace c d"):
        assert spawn("ringctl", "setup", *arguments.split()).wait() == 0
    (OUT / "setup").mkdir()
    for file in Path("cluster").iterdir():
        compress(OUT / f"setup/{file.name}.gz", file.read_bytes())


def write_checkpoint(name: str, run: Callable[[], None] | None = None) -> None:
    """Runs a pipeline until its bad input stops it, or until `run` returns."""
    bridge = spawn("ringcache-bridge", "run", shutil.copy(OUT / f"bridge/{name}.toml", "."))
    if run:
        run()
        bridge.terminate()
    assert bridge.wait() == (0 if run else 1)
    shutil.copy(f"{name}.state/{name}.json", OUT / "bridge")


def write_bridge() -> None:
    rows = [{"id": number} if number != 5_000 else {} for number in range(1, 5_011)]
    compress(Path("rows.jsonl.gz"), "".join(json.dumps(row) + "\n" for row in rows).encode())
    os.utime("rows.jsonl.gz", (IMPORT_MTIME, IMPORT_MTIME))
    shutil.copy("rows.jsonl.gz", OUT / "bridge")
    write_checkpoint("import")
    compress(OUT / "bridge/import.csv.partial.gz", Path("import.csv.partial").read_bytes())
    Path("empty.sqlite").touch()
    write_checkpoint("load")
    compress(OUT / "bridge/load.csv.partial.gz", Path("load.csv.partial").read_bytes())
    write_checkpoint("postgres", lambda: time.sleep(3))
    Path("start.jsonl").write_text("{}\n")
    write_checkpoint("start")


def write_others() -> None:
    with_bridge = (OUT / "bridge").exists()
    write_pair(with_bridge)
    write_full()
    write_compressed()
    write_secrets()
    write_setup()
    if with_bridge:
        write_bridge()


if __name__ == "__main__":
    with PROCESSES:
        write_used_caches()
        if sys.argv[3:] != ["--only-used"]:
            write_others()
