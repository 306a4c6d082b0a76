"""Machines with systemd. Each sees this machine's /usr and /etc through overlays, and keeps its changes in memory."""

import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

WORK = Path(os.environ["WORK"])
NAMES = ["a", "b", "c", "d", "e", "app"]
ADDRESSES = {name: f"10.9.0.{number}" for number, name in enumerate(NAMES, 1)}
HOSTS = "127.0.0.1 localhost\n" + "".join(f"{ip} {name}\n" for name, ip in ADDRESSES.items())
ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin", "HOME": "/root", "DEBIAN_FRONTEND": "noninteractive"}


def shell(command, check=True, **options):
    """Returns the output. With `check=False` the command must fail."""
    done = subprocess.run(
        command,
        shell=isinstance(command, str),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
        **options,
    )
    assert check is None or check == (done.returncode == 0), f"{command}: exit code {done.returncode}\n{done.stdout}"
    return done.stdout


def await_that(what, condition, seconds=90):
    """Returns the seconds that it took."""
    began = time.monotonic()
    while not condition():
        assert time.monotonic() < began + seconds, f"timed out waiting until {what}"
        time.sleep(0.2)
    return time.monotonic() - began


class Machine:
    def __init__(self, name):
        self.name = name
        self.directory = WORK / name
        self.root = self.directory / "root"
        self.container = None
        self.init = None
        for path in ["usr", "etc", "var/lib/dpkg"]:
            root, upper, work = (self.directory / layer / path for layer in ["root", "upper", "work"])
            shell(f"mkdir -p {root} {upper} {work}")
            shell(f"mount -t overlay overlay -o lowerdir=/{path},upperdir={upper},workdir={work} {root}")
        # Neither this machine's services nor its rules against starting services apply.
        shell(
            "for path in bin sbin lib lib64; do ln -s usr/$path .; done\n"
            "mkdir -p root var/log/apt var/log/journal var/cache/apt/archives/partial var/lib/apt/lists/partial\n"
            "rm -rf etc/systemd/system/* etc/fstab etc/dpkg/dpkg.cfg.d etc/apt/apt.conf.d/* usr/sbin/policy-rc.d\n"
            "rm -rf etc/init.d/* etc/rc?.d/* etc/hosts etc/hostname etc/resolv.conf",
            cwd=self.root,
        )
        (self.root / "etc/machine-id").write_text(os.urandom(16).hex() + "\n")
        # Debian gives a machine's own name this address.
        (self.root / "etc/hosts").write_text(HOSTS.replace(f"{ADDRESSES[name]} ", "127.0.1.1 "))
        shell(
            f"ip netns add {name} && ip link add to-{name} type veth peer name eth0 netns {name} &&"
            f"ip link set to-{name} master switch up && ip -n {name} link set lo up &&"
            f"ip -n {name} address add {ADDRESSES[name]}/24 dev eth0 && ip -n {name} link set eth0 up"
        )
        self.boot()

    def boot(self):
        shell(f"ip link set to-{self.name} up")
        unique = f"{self.name}-{os.urandom(4).hex()}"
        groups = [f"{group}/{unique}" for group in os.environ["CGROUPS"].split()]
        enter = "".join(f"mkdir {group}; echo 0 >{group}/cgroup.procs; " for group in groups)
        self.container = subprocess.Popen(
            f"{enter}exec systemd-nspawn --quiet --directory {self.root} --machine {unique} --hostname {self.name} "
            f"--network-namespace-path /run/netns/{self.name} --register=no --keep-unit --link-journal=no "
            "--console=passive --resolv-conf=off --boot -- --unit=multi-user.target",
            shell=True,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env={**ENVIRONMENT, "SYSTEMD_NSPAWN_LOCK": "0"},
        )

        def has_booted():
            assert self.container.poll() is None, f"{self.name} does not boot"
            self.init = shell(f"pgrep --parent {self.container.pid} --exact systemd", None).strip()
            return self.init and self.run("systemctl is-active multi-user.target", None) == "active\n"

        await_that(f"{self.name} has booted", has_booted)

    def run(self, command, check=True):
        # Commands run as root.
        command = command.replace("sudo ", "")
        enter = ["nsenter", "--target", self.init, "--all", "--root", "--wdns=/root"]
        return shell([*enter, "bash", "-o", "pipefail", "-ec", command], check, env=ENVIRONMENT)

    def receive(self, *files):
        for file in files:
            shutil.copy(file, self.root / "root")

    def shut_down(self):
        self.run("systemctl poweroff --no-block", None)
        self.container.wait(120)
        shell(f"ip link set to-{self.name} down")

    def cut_power(self):
        shell(f"ip link set to-{self.name} down")
        if self.is_running():
            os.kill(int(self.init), signal.SIGKILL)
            self.container.wait(60)

    def is_running(self):
        return self.container.poll() is None

    def destroy(self):
        self.cut_power()
        shell(f"ip link delete to-{self.name}; ip netns delete {self.name}")
        shell(f"umount {self.root}/usr {self.root}/etc {self.root}/var/lib/dpkg; rm -r {self.directory}")
