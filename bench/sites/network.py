"""Network namespaces that are connected by TUN devices, with delay, loss and partitions.

A child process carries the packets, so the kernel needs no netem.
"""

import collections
import contextlib
import ctypes
import fcntl
import multiprocessing
import os
import random
import select
import socket
import struct
import subprocess
import time

TUNSETIFF, IFF_TUN_NO_PI, CLONE_NEWNET = 0x400454CA, 0x1001, 0x40000000
# The last bytes of the addresses in an IPv4 header.
SOURCE, DESTINATION = 15, 19
LIBC = ctypes.CDLL(None, use_errno=True)


class Host:
    """A namespace with the address 10.78.0.NUMBER. `cleanup` removes it."""

    def __init__(self, number: int, mtu: int, cleanup: contextlib.ExitStack) -> None:
        self.number, self.address = number, f"10.78.0.{number}"
        self.name = f"site{os.getpid()}-{number}"
        self.enter = ["ip", "netns", "exec", self.name]
        subprocess.run(["ip", "netns", "add", self.name], check=True)
        cleanup.callback(subprocess.run, ["ip", "netns", "delete", self.name])
        self.device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        cleanup.callback(os.close, self.device)
        fcntl.ioctl(self.device, TUNSETIFF, struct.pack("16sH", self.name.encode(), IFF_TUN_NO_PI))
        subprocess.run(["ip", "link", "set", self.name, "netns", self.name], check=True)
        for command in (
            "link set lo up",
            f"address add {self.address}/24 dev {self.name}",
            f"link set {self.name} mtu {mtu} txqueuelen 10000 up",
        ):
            subprocess.run(["ip", "-n", self.name, *command.split()], check=True)

    def use_congestion_control(self, name: str) -> None:
        """For new TCP connections to the other hosts."""
        route = f"route replace 10.78.0.0/24 dev {self.name} congctl {name}"
        subprocess.run(["ip", "-n", self.name, *route.split()], check=True)

    def connect(self, port: int) -> socket.socket:
        """Connects to a port on this host's loopback device."""
        with open("/proc/thread-self/ns/net") as home, open(f"/run/netns/{self.name}") as there:
            if LIBC.setns(there.fileno(), CLONE_NEWNET) != 0:
                raise OSError(ctypes.get_errno(), "setns")
            try:
                return socket.create_connection(("127.0.0.1", port), timeout=30)
            finally:
                LIBC.setns(home.fileno(), CLONE_NEWNET)


class Network:
    """Hosts with the numbers 1 to `count`. `delay` is in seconds, for each direction."""

    def __init__(
        self, count: int, delay: float, loss: float, mtu: int, cleanup: contextlib.ExitStack
    ) -> None:
        self.hosts = [Host(number, mtu, cleanup) for number in range(1, count + 1)]
        self.delay, self.loss = delay, loss
        fork = multiprocessing.get_context("fork")
        self.isolated = fork.RawValue("i")
        carrier = fork.Process(target=self.carry)
        carrier.start()
        cleanup.callback(carrier.join)
        cleanup.callback(carrier.kill)

    def isolate(self, number: int) -> None:
        """Drops all packets from and to this host. 0 ends that."""
        self.isolated.value = number

    def carry(self) -> None:
        devices = {host.number: host.device for host in self.hosts}
        queue: collections.deque[tuple[float, bytes]] = collections.deque()
        while True:
            pause = max(queue[0][0] - time.monotonic(), 0) if queue else None
            for device in select.select(devices.values(), [], [], pause)[0]:
                with contextlib.suppress(BlockingIOError):
                    for _ in range(64):
                        packet = os.read(device, 65536)
                        if self.passes(packet) and packet[DESTINATION] in devices:
                            queue.append((time.monotonic() + self.delay, packet))
            while queue and queue[0][0] <= time.monotonic():
                packet = queue.popleft()[1]
                os.write(devices[packet[DESTINATION]], packet)

    def passes(self, packet: bytes) -> bool:
        is_cut = self.isolated.value in (packet[SOURCE], packet[DESTINATION])
        return packet[0] >> 4 == 4 and not is_cut and random.random() >= self.loss
