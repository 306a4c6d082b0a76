"""Records the admin results of a release with that release's node. See README.md."""

import json
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

NODE = Path(sys.argv[1]).resolve() / "ringcached"
OUT = Path(sys.argv[2]).resolve() / "results.jsonl"
FIRST_PORT = 21_211
PROCESSES = ExitStack()
LINES: list[str] = []


class Node:
    def __init__(self, number: int, *flags: str) -> None:
        self.port = FIRST_PORT + number
        self.address = address(number)
        self.socket = f"admin{number}"
        common = ["-u", "root", "-l", "127.0.0.1", "-p", str(self.port), "-t", "1"]
        self.process = subprocess.Popen([NODE, *common, "--admin-socket", self.socket, *flags])
        PROCESSES.callback(self.process.kill)
        wait_for(Path(self.socket).exists)

    def send(self, request: dict[str, Any]) -> Any:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(self.socket)
            connection.sendall(json.dumps(request).encode() + b"\n")
            replies = map(json.loads, connection.makefile())
            return next(reply for reply in replies if reply["event"] in ("done", "failed"))

    def record(self, command: str, **fields: Any) -> None:
        request = {"command": command, **fields}
        LINES.append(json.dumps([request, self.send(request)], separators=(",", ":")) + "\n")

    def await_result(self, command: str, holds: Callable[[Any], object]) -> None:
        wait_for(lambda: holds(self.send({"command": command})["result"]))
        self.record(command)

    def use(self, keys: int) -> None:
        sets = b"".join(b"set key:%d 0 0 1000 noreply\r\n%1000d\r\n" % (n, n) for n in range(keys))
        with socket.create_connection(("127.0.0.1", self.port)) as client:
            client.sendall(sets + b"mg hot q\r\n" * 5000 + b"mn\r\n")
            client.recv(100)
        time.sleep(1.5)


def address(number: int) -> str:
    return f"127.0.0.1:{FIRST_PORT + 1000 + number}"


def replicating(number: int, *flags: str) -> Node:
    return Node(number, "--replication-port", address(number).split(":")[1], *flags)


def wait_for(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.1)


def single_node() -> None:
    node, backup = Node(0), str(Path("backup").resolve())
    node.use(100)
    node.record("hot", limit=2)
    node.record("keys", limit=1)
    node.record("explain_miss", key="key:1")
    node.record("memory")
    node.record("backup", path=backup)
    node.record("restore", paths=[backup])
    for command in ["status", "cluster_status", "promote"]:
        node.record(command)


def pair() -> None:
    primary = replicating(1)
    replica = replicating(2, "--replica-of", primary.address)
    primary.use(100)
    replica.await_result("status", lambda status: status["records"] == 100)
    primary.record("status")
    replica.record("verify")
    replica.record("promote")
    primary.record("demote", of=replica.address)


def cluster() -> None:
    numbers = range(3, 7)
    flags = ["--cluster", ",".join(map(address, numbers)), "--replicas", "1", "--cluster-dir"]
    first = replicating(3, *flags, "cluster3")
    first.record("cluster_status")
    first.record("cluster_explain", key="key:1")
    others = [replicating(number, *flags, f"cluster{number}") for number in numbers[1:]]
    first.await_result(
        "cluster_status",
        lambda status: [group["in_sync"] for group in status.get("groups", [])] == [1, 1]
        and status.get("verdict", {}).get("health") != "degraded",
    )
    first.use(8000)
    first.record("cluster_explain", key="key:1")
    first.record("cluster_hot")
    first.record("cluster_set", name="lock-prefix", value="lock:")
    first.record("locks", limit=1)
    first.record("backup", path=str(Path("part").resolve()))
    first.record("cluster_move", slots=[[0, 16383]], node=first.address, options={"dry_run": True})
    first.record("cluster_drain", options={"dry_run": True})
    first.record("cluster_set", name="move-rate", value="1")
    move = {"command": "cluster_move", "slots": [[0, 16383]], "node": first.address}
    with socket.socket(socket.AF_UNIX) as moving:
        moving.connect(first.socket)
        moving.sendall(json.dumps(move).encode() + b"\n")
        first.await_result("cluster_status", lambda status: status["handovers"])
        first.record("cluster_cancel")
    first.record("cluster_repair")
    others[-1].process.kill()
    first.await_result("cluster_status", lambda it: not all(node["is_up"] for node in it["nodes"]))
    first.record("cluster_stop", force=True)


with PROCESSES:
    single_node()
    pair()
    cluster()
OUT.write_text("".join(LINES))
