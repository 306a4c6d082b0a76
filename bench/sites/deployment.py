"""Clusters and their bridges, each in a namespace of its own."""

import argparse
import contextlib
import json
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from network import Host, Network

# The first ports of a site's nodes: for other sites, for links, and for its own clients.
TLS_PORT, LINK_PORT, PLAIN_PORT = 11211, 12211, 11311
HTTP_PORT, TUNNEL_PORT = 9211, 13211
DEADLINE_SECONDS = 180


@dataclass
class Shape:
    """`links` has the numbers of a sending and a receiving site; by default, all pairs."""

    sites: int = 2
    nodes: int = 1
    flags: str = ""
    send: str = "values"
    links: list[tuple[int, int]] | None = None
    transport: str = "tls"
    delay_ms: float = 40
    loss_percent: float = 0
    mtu: int = 1500


def wait_for(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError, subprocess.CalledProcessError):
            if condition():
                return
        time.sleep(0.1)
    raise TimeoutError(f"timed out waiting for {what}")


class Client:
    def __init__(self, host: Host, port: int) -> None:
        self.socket = host.connect(port)
        self.replies = self.socket.makefile("rb")

    def ask(self, commands: Iterable[str]) -> list[str]:
        """The replies to meta commands. That of a hit is `=` and its value."""
        pending, replies = list(commands), []
        for start in range(0, len(pending), 500):
            part = pending[start : start + 500]
            self.socket.sendall("".join(f"{command}\r\n" for command in part).encode())
            for _ in part:
                line = self.line()
                replies.append("=" + self.line() if line.startswith("VA ") else line)
        return replies

    def line(self) -> str:
        line = self.replies.readline()
        if not line:
            raise ConnectionResetError("the node has closed the connection")
        return line.decode().rstrip()

    def stats(self, section: str = "") -> dict[str, str]:
        self.socket.sendall(f"stats {section}\r\n".encode())
        lines = [line.split(" ", 2) for line in iter(self.line, "END")]
        return {line[1]: line[-1] for line in lines}


def store(key: str, value: str) -> str:
    return f"ms {key} {len(value)}\r\n{value}"


class Site:
    def __init__(self, host: Host, shape: Shape, options: argparse.Namespace, shared: Path) -> None:
        self.host, self.number, self.shape, self.options = host, host.number, shape, options
        self.folder = shared / str(host.number)
        self.folder.mkdir()
        (self.folder / "secret").touch(0o600)
        (self.folder / "secret").write_text(f"the secret of site number {host.number}")
        self.links = [f"127.0.0.1:{LINK_PORT + at}" for at in range(shape.nodes)]
        self.commands: dict[str, list[str]] = {}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, program: str, arguments: str) -> None:
        self.commands[name] = [*self.host.enter, program, *arguments.split()]
        self.restart(name)

    def restart(self, name: str) -> None:
        self.kill(name)
        with open(self.folder / f"{name}.log", "ab") as log:
            command = self.commands[name]
            self.processes[name] = subprocess.Popen(
                command, cwd=self.folder, stdout=log, stderr=log
            )

    def kill(self, name: str) -> None:
        if process := self.processes.pop(name, None):
            process.kill()
            process.wait()

    def stop(self) -> None:
        for name in list(self.processes):
            self.kill(name)

    def start_nodes(self) -> None:
        for at in range(self.shape.nodes):
            addresses = f"notls:127.0.0.1:{PLAIN_PORT + at},{self.host.address}:{TLS_PORT + at}"
            flags = (
                f"-u root -l {addresses} -Z -o ssl_chain_cert=../site.pem,ssl_key=../site.key "
                f"--admin-socket {at}.sock --replication-port {LINK_PORT + at} --cluster-dir {at} "
                f"--replication-secret secret --cluster {','.join(self.links)} {self.shape.flags}"
            )
            self.start(f"node{at}", f"{self.options.programs}/ringcached", flags)
        wait_for("the site's number", lambda: self.control(f"cluster set site {self.number}"))
        self.control("cluster wait")

    def start_bridge(self, others: list[Site]) -> None:
        """Sends to these sites. With QUIC, a tunnel leads to each of their nodes."""
        config = f'http = "127.0.0.1:{HTTP_PORT}"\n'
        for other in others:
            servers = [f"{other.host.address}:{TLS_PORT + at}" for at in range(self.shape.nodes)]
            tls = ', tls = { ca = "../ca.pem" }'
            if self.shape.transport == "quic":
                servers, tls = [self.start_tunnel(other, at) for at in range(self.shape.nodes)], ""
            config += (
                f"[pipeline.site{other.number}]\n"
                f'from = {{ type = "cache", nodes = {self.links}, secret_file = "secret" }}\n'
                f'to = {{ type = "site", servers = {servers}, send = "{self.shape.send}"{tls} }}\n'
            )
        (self.folder / "bridge.toml").write_text(config)
        self.start("bridge", f"{self.options.programs}/ringcache-bridge", "run bridge.toml")

    def start_tunnel(self, other: Site, node: int) -> str:
        port = TUNNEL_PORT + 100 * self.number + 10 * other.number + node
        near, far = f"127.0.0.1:{port}", f"{other.host.address}:{port}"
        program = f"{self.options.programs}/ringcache-bridge"
        tunnel = "tunnel --cert ../site.pem --key ../site.key --ca ../ca.pem"
        other.start(f"far{port}", program, f"{tunnel} --accept {far}=127.0.0.1:{PLAIN_PORT + node}")
        self.start(f"near{port}", program, f"{tunnel} --connect {near}={far}")
        return near

    def control(self, command: str) -> bytes:
        line = [*self.host.enter, f"{self.options.programs}/ringctl", "--socket", "0.sock"]
        return subprocess.run(
            [*line, *command.split()], cwd=self.folder, check=True, capture_output=True
        ).stdout

    def cluster(self) -> Any:
        return json.loads(self.control("cluster status --json"))

    def client(self, node: int = 0) -> Client:
        return Client(self.host, PLAIN_PORT + node)

    def stat(self, name: str) -> int:
        return sum(int(self.client(at).stats()[name]) for at in range(self.shape.nodes))

    def metric(self, name: str) -> float:
        """The sum over all pipelines."""
        with self.host.connect(HTTP_PORT) as connection:
            connection.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
            lines = connection.makefile().read().splitlines()
        start = f"ringcache_bridge_{name}{{"
        return sum(float(line.split()[-1]) for line in lines if line.startswith(start))

    def is_drained(self) -> bool:
        pipelines = (self.folder / "bridge.toml").read_text().count("[pipeline")
        return self.metric("up") == pipelines and self.metric("spool_bytes") == 0

    def load(self, arguments: str) -> subprocess.Popen[bytes]:
        """Starts memtier_benchmark, which only sets keys."""
        flags = f"-P memcache_text -s 127.0.0.1 -p {PLAIN_PORT} -t 1 --ratio 1:0 --hide-histogram"
        self.start("load", self.options.memtier, f"{flags} --distinct-client-seed {arguments}")
        return self.processes["load"]


def write_certificates(folder: Path, hosts: list[Host]) -> None:
    request = "openssl req -x509 -newkey ed25519 -nodes"
    names = ",".join(f"IP:{host.address}" for host in hosts)
    authority = f"{request} -subj /CN=ca -keyout ca.key -out ca.pem"
    site = f"{request} -subj /CN=site -keyout site.key -out site.pem -CA ca.pem -CAkey ca.key"
    extensions = f"-addext subjectAltName={names} -addext basicConstraints=CA:FALSE"
    for command in (authority, f"{site} {extensions}"):
        subprocess.run(command.split(), cwd=folder, check=True, capture_output=True)


@contextlib.contextmanager
def deployed(shape: Shape, options: argparse.Namespace) -> Iterator[tuple[Network, list[Site]]]:
    """Starts the sites. After a failure, it prints the end of each log."""
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as cleanup:
        delay, loss = shape.delay_ms / 1000, shape.loss_percent / 100
        network = Network(shape.sites, delay, loss, shape.mtu, cleanup)
        for host in network.hosts if options.congestion else []:
            host.use_congestion_control(options.congestion)
        write_certificates(Path(name), network.hosts)
        sites = [Site(host, shape, options, Path(name)) for host in network.hosts]
        pairs = [(a.number, b.number) for a in sites for b in sites if a is not b]
        links = pairs if shape.links is None else shape.links
        try:
            for site in sites:
                cleanup.callback(site.stop)
                site.start_nodes()
            for site in sites:
                if others := [it for it in sites if (site.number, it.number) in links]:
                    site.start_bridge(others)
                    wait_for("the bridge", site.is_drained)
            yield network, sites
        except Exception:
            for log in sorted(Path(name).glob("*/*.log")):
                print(f"--- {log}", *log.read_text(errors="replace").splitlines()[-25:], sep="\n")
            raise
