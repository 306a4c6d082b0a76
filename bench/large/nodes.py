"""Many real nodes in one network namespace, with their directories in memory."""

import contextlib
import json
import os
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

CLIENT_PORT = 20000
REPLICATION_PORT = 24000
# Each node runs as a user of its own, so that a routing rule can break one link.
FIRST_USER = 200000
ZONES = "abc"


def run(*command: str) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def seconds_until(condition: Callable[[], object], limit: float, pause: float = 0.05) -> float:
    began = time.monotonic()
    while not condition():
        if time.monotonic() > began + limit:
            raise TimeoutError(f"the condition was not met within {limit} s")
        time.sleep(pause)
    return time.monotonic() - began


class Client:
    """A connection for the text protocol."""

    def __init__(self, node: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", CLIENT_PORT + node), timeout=20)
        self.lines = self.socket.makefile("rb")

    def ask(self, commands: list[str]) -> list[str]:
        """Returns one line for each command: its value, if the reply has one."""
        self.socket.sendall("".join(f"{command}\r\n" for command in commands).encode())
        lines = (self.lines.readline() for _ in commands)
        return [
            (self.lines.readline() if it[:3] == b"VA " else it).decode().strip() for it in lines
        ]


class Nodes:
    def __init__(self, folder: Path, flags: list[str]) -> None:
        self.folder, self.flags = folder, flags
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    def start(self, node: int) -> None:
        home, user = self.folder / str(node), FIRST_USER + node
        home.mkdir(mode=0o700, exist_ok=True)
        os.chown(home, user, user)
        listed = ",".join(f"127.0.0.1:{REPLICATION_PORT + it}" for it in range(3))
        flags = (
            f"-l 127.0.0.1 -t 1 -m 16 -p {CLIENT_PORT + node} --cluster {listed} "
            f"--replication-port {REPLICATION_PORT + node} --cluster-dir {home}/votes "
            f"--admin-socket {home}/admin --zone {ZONES[node % 3]} --machine m{node} "
            "--replicas 1 --replication-mode semi-sync"
        )
        command = [f"{self.folder}/ringcached", *flags.split(), *self.flags]
        with open(home / "log", "ab") as log:
            self.processes[node] = subprocess.Popen(command, stderr=log, user=user, cwd=home)

    def grow(self, size: int) -> None:
        """Starts the missing nodes gradually, and then lets the slots move."""
        if self.processes:
            self.control(min(self.processes), "cluster", "set", "balance", "off")
        for node in sorted(set(range(size)) - set(self.processes)):
            self.start(node)
            time.sleep(len(self.processes) ** 2 / 6000)
        seconds_until(lambda: len(self.having(bool)) == size, 120, pause=1)
        # On a machine of its own, a voter would not wait for hundreds of other nodes.
        for node in self.having(lambda it: it["is_voter"]):
            for thread in os.listdir(f"/proc/{self.processes[node].pid}/task"):
                with contextlib.suppress(ProcessLookupError):
                    os.setpriority(os.PRIO_PROCESS, int(thread), -15)
        self.control(min(self.processes), "cluster", "set", "balance", "on")
        seconds_until(self.is_balanced, 400, pause=2)

    def kill(self, nodes: list[int]) -> None:
        for node in nodes:
            self.processes[node].kill()
        for node in nodes:
            self.processes.pop(node).wait()

    def control(self, node: int, *arguments: str) -> str:
        socket_path = f"{self.folder}/{node}/admin"
        command = [f"{self.folder}/ringctl", "--socket", socket_path, *arguments]
        user = FIRST_USER + node
        return subprocess.run(
            command, capture_output=True, text=True, check=False, user=user
        ).stdout

    def status(self, node: int) -> Any:
        return json.loads(self.control(node, "cluster", "status", "--json"))

    def is_balanced(self) -> bool:
        status = self.status(min(self.processes))
        slots = [group["slots"] for group in status.get("groups", [])]
        return (
            len(slots) == len(self.processes) // 2
            and max(slots) - min(slots) <= 1
            and not status["handovers"]
            and status["verdict"]["restart_waits_for"] is None
        )

    def having(self, condition: Callable[[Any], object]) -> list[int]:
        """The running nodes whose entries in the status meet the condition."""
        members = self.status(min(self.processes)).get("nodes", [])
        return sorted(
            it["client_port"] - CLIENT_PORT for it in members if it["is_up"] and condition(it)
        )

    def cpu_seconds(self) -> dict[int, float]:
        def of_process(pid: int) -> float:
            threads = Path(f"/proc/{pid}/task").glob("*/schedstat")
            total = 0
            for thread in threads:
                with contextlib.suppress(OSError):
                    total += int(thread.read_text().split()[0])
            return total / 1e9

        return {node: of_process(process.pid) for node, process in self.processes.items()}

    def sent_bytes(self, node: int) -> int:
        """The payload that the open connections of a node have sent."""
        rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines())
        ports = {int(row[1][-4:], 16) for row in rows if row[7] == str(FIRST_USER + node)}
        wanted = " or ".join(f"sport = {port}" for port in ports).split()
        lines = run("ss", "--tcp", "--info", "--extended", "--oneline", "-n", *wanted).splitlines()
        own = (line.split() for line in lines if f" uid:{FIRST_USER + node} " in line)
        words = (word for line in own for word in line if word.startswith("bytes_sent:"))
        return sum(int(word.split(":")[1]) for word in words)

    @contextlib.contextmanager
    def broken_link(self, first: int, second: int) -> Iterator[None]:
        rules = [
            f"pref 1 uidrange {FIRST_USER + a}-{FIRST_USER + a} dport {REPLICATION_PORT + b} blackhole"
            for a, b in ((first, second), (second, first))
        ]
        for rule in rules:
            run("ip", "rule", "add", *rule.split())
        yield
        for rule in rules:
            run("ip", "rule", "delete", *rule.split())


@contextlib.contextmanager
def cluster(programs: Path, flags: list[str]) -> Iterator[Nodes]:
    """Call this in a new network namespace."""
    run("ip", "link", "set", "lo", "up")
    # Makes room for rules before the one that delivers to local addresses.
    run("ip", "rule", "add", "pref", "2", "lookup", "local")
    run("ip", "rule", "delete", "pref", "0")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        os.chmod(folder, 0o755)
        # The users of the nodes may not be allowed to read the original folder.
        for program in ("ringcached", "ringctl"):
            shutil.copy(programs / program, folder)
        nodes = Nodes(Path(folder), flags)
        try:
            yield nodes
        except TimeoutError:
            # The logs are about to be deleted.
            for node in sorted(nodes.processes)[:1] + sorted(nodes.processes)[-1:]:
                lines = (nodes.folder / str(node) / "log").read_text().splitlines()
                print(f"node {node}:", *lines[-20:], sep="\n")
            print(nodes.control(min(nodes.processes), "cluster", "status"))
            raise
        finally:
            nodes.kill(list(nodes.processes))
