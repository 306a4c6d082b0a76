"""Evicts each pod of the StatefulSet as Kubernetes does, while a client writes.

Arguments, variables, volumes, probes and the disruption budget come from the manifest. Each new pod has
a new IP address, and a shared hosts file is the DNS. Every eviction happens as soon as the budget allows
it, so only the readiness probe protects the records. At the end, all pods stop and return with their memory
files. tests/packages/container runs this in its namespaces.
"""

import http.client
import itertools
import os
import re
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import yaml

MANIFEST, PROFILE = sys.argv[1:]
# With the lines that users enable for zones and memory files.
TEXT = Path(MANIFEST).read_text().replace("# - --", "- --")
OBJECTS = {one["kind"]: one for one in yaml.safe_load_all(TEXT)}
SET, BUDGET = OBJECTS["StatefulSet"], OBJECTS["PodDisruptionBudget"]
POD = SET["spec"]["template"]["spec"]
[CONTAINER] = POD["containers"]
PORTS = {port["name"]: port["containerPort"] for port in CONTAINER["ports"]}
NAMES = [f"{SET['metadata']['name']}-{number}" for number in range(SET["spec"]["replicas"])]
HOSTS = Path("/run/hosts")
FIRST_RECORDS = 50_000
BATCH_RECORDS = 100

addresses = {}
host_numbers = itertools.count(2)


def run(command, *more):
    return subprocess.run([*command.split(), *more], check=True, stdout=subprocess.PIPE, text=True).stdout


def create_network(name):
    number = next(host_numbers)
    addresses[name] = f"10.0.0.{number}"
    run(f"ip netns add {name}")
    run(f"ip link add pod{number} up master pods type veth peer eth0 netns {name}")
    for command in [f"address add {addresses[name]}/24 dev eth0", "link set eth0 up", "link set lo up"]:
        run(f"ip -n {name} {command}")
    service = SET["spec"]["serviceName"]
    HOSTS.write_text("".join(f"{ip} {pod}.{service}\n{ip} {service}\n" for pod, ip in addresses.items()))


def arguments(name, has_memory_file):
    number = NAMES.index(name)
    fields = {
        "metadata.name": name,
        "spec.nodeName": f"machine-{number}",
        "metadata.labels['topology.kubernetes.io/zone']": f"zone-{number % 3}",
    }
    values = {one["name"]: fields[one["valueFrom"]["fieldRef"]["fieldPath"]] for one in CONTAINER["env"]}
    args = [one for one in CONTAINER["args"] if has_memory_file or not one.startswith("--memory-file")]
    return [re.sub(r"\$\((\w+)\)", lambda found: values[found[1]], one) for one in args]


def volume_flag(name, mount):
    folder = Path("/run/volumes", name, mount["name"])
    is_new = not folder.exists()
    folder.mkdir(parents=True, exist_ok=True)
    if mount["name"] == "secret":
        (folder / "secret").write_text("the secret of a cluster in a test")
    if is_new or POD["securityContext"].get("fsGroupChangePolicy") != "OnRootMismatch":
        run(f"chgrp -R {POD['securityContext']['fsGroup']} {folder}")
        run(f"chmod -R g+rwX,o= {folder}")
    return f"--volume={folder}:{mount['mountPath']}:{'ro' if mount.get('readOnly') else 'rw'}"


def start(name, has_memory_file=True):
    create_network(name)
    # Every other pod has our profile and thus io_uring, as while an operator introduces it.
    assert CONTAINER["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    profile = f"--security-opt seccomp={PROFILE}" if NAMES.index(name) % 2 else ""
    run(
        f"podman run --detach --name {name} --network ns:/run/netns/{name} --no-hosts --volume {HOSTS}:/etc/hosts "
        "--env RESOLV_MULTI=on "  # Like DNS, the hosts file must return all addresses of a name.
        "--read-only --read-only-tmpfs=false --cap-drop ALL --security-opt no-new-privileges "
        f"{profile}",
        *(volume_flag(name, mount) for mount in CONTAINER["volumeMounts"]),
        "ringcache",
        *arguments(name, has_memory_file),
    )


def stop(name):
    run(f"podman stop --time 30 {name}")
    assert run(f"podman wait {name}") == "0\n", f"{name} has not stopped gracefully"
    run(f"podman rm {name}")
    run(f"ip netns delete {name}")


def passes(name, probe):
    target = CONTAINER[probe]["httpGet"]
    connection = http.client.HTTPConnection(addresses[name], PORTS[target["port"]], timeout=10)
    try:
        connection.request("GET", target["path"])
        return connection.getresponse().status == 200
    except OSError:
        return False


def await_ready(missing=0):
    deadline = time.monotonic() + 120
    while sum(not passes(name, "readinessProbe") for name in NAMES) > missing:
        assert time.monotonic() < deadline, "not enough pods become ready"
        time.sleep(0.05)
    assert all(passes(name, "livenessProbe") for name in NAMES)


def exchange(name, request, keys):
    """Sends a meta command for each key, and returns the keys for which it succeeds."""
    with socket.create_connection((addresses[name], PORTS["memcached"]), timeout=60) as connection:
        connection.sendall(b"".join(request % key for key in keys))
        replies = connection.makefile("rb")
        return [key for key in keys if replies.readline() == b"HD\r\n"]


class Client:
    """Writes new keys and remembers those that were acknowledged."""

    def __init__(self):
        self.sent, self.stored = 0, []

    def write(self, name):
        keys = range(self.sent, self.sent + BATCH_RECORDS)
        self.sent = keys.stop
        self.stored += exchange(name, b"ms %d 1000\r\n" + b"v" * 1000 + b"\r\n", keys)

    def write_until(self, name, done):
        while not done.wait(0.01):
            self.write(name)

    def count_lost(self, name):
        batches = (self.stored[at : at + 1000] for at in range(0, len(self.stored), 1000))
        return sum(len(keys) - len(exchange(name, b"mg %d\r\n", keys)) for keys in batches)


def replace(name, client):
    done = threading.Event()
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(client.write_until, NAMES[NAMES.index(name) - 1], done)
        try:
            stop(name)
            start(name)
            # The next eviction needs room in the budget.
            await_ready(missing=BUDGET["spec"]["maxUnavailable"] - 1)
        finally:
            done.set()
        writing.result()


def restart_all():
    run(f"podman exec {NAMES[0]} ringctl cluster wait --timeout 120")
    # The container may end before podman has the exit code of ringctl. The caller counts the records.
    subprocess.run(["podman", "exec", NAMES[0], "ringctl", "cluster", "stop"], check=False)
    for name in NAMES:
        run(f"timeout 60 podman wait {name}")
        stop(name)
    for name in NAMES:
        start(name)
    await_ready()


def main():
    # The controller's own updates bypass the budget, and with Parallel they do not wait for all pods.
    assert SET["spec"]["updateStrategy"]["type"] == "OnDelete"
    run("ip link add pods up address 02:00:00:00:00:01 type bridge")
    run("ip address add 10.0.0.1/24 dev pods")
    for name in NAMES:
        start(name, has_memory_file=False)
    await_ready()
    client = Client()
    while client.sent < FIRST_RECORDS:
        client.write(NAMES[0])
    for name in reversed(NAMES):
        replace(name, client)
    # This pod already has a memory file, which only the stop signal of the image saves.
    replace(NAMES[0], client)
    assert "loaded the records" in subprocess.getoutput(f"podman logs {NAMES[0]}")
    restart_all()
    lost = client.count_lost(NAMES[0])
    print(f"{client.sent} writes, {len(client.stored)} acknowledged, {lost} lost")
    assert lost == 0 and len(client.stored) > FIRST_RECORDS


assert os.environ.get("CONTAINERS_CONF") == "/run/containers.conf", "run tests/packages/container instead"
try:
    main()
except Exception:
    subprocess.run(["podman", "logs", "--names", "--tail", "25", *addresses])
    raise
