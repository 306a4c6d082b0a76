"""A release of the chart in a namespace of its own, and a client that writes to it."""

import contextlib
import json
import socket
import threading
import time

from machine import await_that, fails, run

CHART = "/mnt/packaging/chart"
# All pods share one small machine.
SMALL = {
    "image": {"repository": "registry.example/ringcache"},
    "allocatedMemory": 64,
    "threads": 1,
    "connectionLimit": 100,
    "resources": {"requests": {"cpu": "10m"}},
    "minReadySeconds": 0,
}


class Release:
    def __init__(self, namespace, **values):
        self.namespace, self.values = namespace, {**SMALL, **values}
        run(f"kubectl create namespace {namespace}")

    def kubectl(self, command, *more, text=None):
        return run(f"kubectl -n {self.namespace} {command}", *more, text=text)

    def get(self, what):
        return json.loads(self.kubectl(f"get -o json {what}"))

    def ringctl(self, command):
        return self.kubectl(f"exec ringcache-0 -- ringctl {command}")

    def status(self):
        return json.loads(self.ringctl("cluster status --json"))

    def try_helm(self, flags="", **changes):
        """Installs or upgrades the release. Returns the error, if there is one."""
        command = f"helm upgrade --install ringcache {CHART} -n {self.namespace} -f -"
        command += f" --timeout 150s {flags}"
        error = fails(command, text=json.dumps({**self.values, **changes}))
        self.values.update({} if error else changes)
        return error

    def helm(self, flags="", **changes):
        error = self.try_helm(flags, **changes)
        assert not error, error
        self.await_pods()

    def pods(self):
        return self.get("pods -l app.kubernetes.io/name=ringcache")["items"]

    def replace_pods(self):
        """kubectl 1.34 can wait forever for a pod that is replaced (kubernetes issue 135562)."""
        uids = lambda: {pod["metadata"]["uid"] for pod in self.pods()}
        former = uids()
        self.kubectl("delete pods --wait=false -l app.kubernetes.io/name=ringcache")
        await_that("the former pods are gone", lambda: not former & uids())
        self.await_pods()

    def await_pods(self):
        """Waits until exactly the wanted pods exist, and all are up to date and ready."""

        def is_done():
            wanted = self.get("statefulset ringcache")
            size, status = wanted["spec"]["replicas"], wanted["status"]
            counts = [status.get(it, 0) for it in ("replicas", "updatedReplicas", "readyReplicas")]
            return (
                status.get("observedGeneration") == wanted["metadata"]["generation"]
                and counts == [size] * 3
                and not any("deletionTimestamp" in pod["metadata"] for pod in self.pods())
            )

        await_that(f"the pods in {self.namespace} are ready", is_done)
        assert "FailedPreStopHook" not in self.kubectl("get events")

    def address(self, service="ringcache"):
        return self.get(f"service {service}")["spec"]["clusterIP"], 11211


class Client:
    """Writes new keys through a Service, and remembers those that were acknowledged."""

    def __init__(self, address, prepare=lambda connection: connection):
        self.address, self.prepare, self.sent, self.stored = address, prepare, 0, []

    def exchange(self, request, keys):
        """Sends a meta command for each key, and yields the keys for which it succeeds."""
        with self.prepare(socket.create_connection(self.address, timeout=20)) as connection:
            connection.sendall(b"".join(request % key for key in keys))
            with connection.makefile("rb") as replies:
                yield from (key for key in keys if replies.readline() == b"HD\r\n")

    def write(self, count):
        keys = range(self.sent, self.sent + count)
        self.sent = keys.stop
        # A stopping pod closes its connections.
        with contextlib.suppress(OSError):
            for key in self.exchange(b"ms %d 200\r\n" + b"v" * 200 + b"\r\n", keys):
                self.stored.append(key)

    def fill(self, count):
        await_that("the cache accepts writes", lambda: self.write(1) or self.stored)
        for _ in range(count // 1000):
            self.write(1000)
        assert len(self.stored) >= count

    @contextlib.contextmanager
    def writing(self, what):
        """Writes until the block ends, and then checks that no record is lost."""
        done, began, before = threading.Event(), time.monotonic(), len(self.stored)

        def write():
            while not done.wait(0.1):
                self.write(10)

        writer = threading.Thread(target=write)
        writer.start()
        try:
            yield
        finally:
            done.set()
            writer.join()
        assert len(self.stored) > before, f"{what}: no write has succeeded"
        self.check(f"{what}, {time.monotonic() - began:.0f} s")

    def check(self, what):
        batches = [self.stored[at : at + 1000] for at in range(0, len(self.stored), 1000)]
        lost = sum(len(keys) - len(list(self.exchange(b"mg %d\r\n", keys))) for keys in batches)
        print(f"{what}: {self.sent} writes, {len(self.stored)} stored, {lost} lost", flush=True)
        assert lost == 0
