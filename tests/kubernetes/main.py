"""Operates the chart and the manifest as docs/kubernetes.md describes. The tests run together."""

import json
import socket
import ssl
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import machine
from cache import CHART, SMALL, Client, Release
from machine import apply, await_that, fails, run

MANIFEST = Path("/mnt/packaging/container/kubernetes.yaml")
BRIDGE_IMAGE = {"repository": "registry.example/bridge"}
# Each with a part of its error.
WRONG_VALUES = {
    "image.repository=": "image.repository is required",
    "replicas=3": "'replicas' not allowed",
    "cluster.replicationMode=sync": "/cluster/replicationMode",
    "cluster.settings.read-lag=100": "/cluster/settings/read-lag",
    "cluster.settings.warm-from=a:1": "'warm-from' not allowed",
    "allocatedMemory=1g": "/allocatedMemory",
    "resources.limits.memory=80Mi": "allocatedMemory 64 needs 111Mi",
    "allocatedMemory=auto": "auto needs resources.limits.memory",
    "resources.limits.memory=1GB": "/resources/limits/memory",
    "extraArgs={-m,4096}": "extraArgs has -m",
    "replicaCount=1": "cluster.replicas 1 needs at least 2 pods",
    "architecture=standalone,replicaCount=2": "replicaCount above 1",
    "architecture=standalone,proxy.enabled=true": "proxy.enabled needs",
    "cluster.zones=3,cluster.hasZoneLabels=true": "cluster.zones is 3, but the nodes",
    "cluster.minReplicas=2": "cluster.minReplicas",
    "warmRestart.enabled=true,allocatedMemory=1024": "persistence.size is 1Gi",
    "flash.enabled=true": "persistence.size is 1Gi",
    "backup.enabled=true,bridge.image.repository=a": "either backup.url or backup.existingClaim",
    "tls.requireClientCertificates=true": "needs tls.secretName",
}


def released_manifest(commit):
    return Path(f"/mnt/tests/released/{commit}/kubernetes.yaml").read_text()


def refusals():
    """Wrong values are named. The manifest is the chart's, and replaces those of all releases."""
    assert run("/mnt/packaging/container/write-manifest") == MANIFEST.read_text()
    release = Release("refusals")
    for values, expected in WRONG_VALUES.items():
        error = release.try_helm(f"--set {values}")
        assert error and expected in error.replace(values, ""), error
    monitoring = "metrics.serviceMonitor.enabled=true,metrics.prometheusRule.enabled=true"
    text = run(f"helm template a {CHART} --set {monitoring} -f -", text=json.dumps(SMALL))
    assert "kind: ServiceMonitor" in text and "alert: RingcacheDown" in text
    for commit in ("52dbbb8b", "b6559c46", "b9031d4c", "34908300", "bd6f15cd", "cdd4f531"):
        for text in (released_manifest(commit), MANIFEST.read_text()):
            release.kubectl("apply -f -", text=text.replace("replicas: 4", "replicas: 0"))
        release.kubectl("delete -f", str(MANIFEST))


def life_cycle():
    """From the manifest of 0.3.0 to the chart, and then every change that stops pods."""
    release = Release("life", existingSecret="ringcache")
    release.kubectl("create secret generic ringcache --from-literal=secret=only-for-this-test")
    manifest = released_manifest("b6559c46").replace('cpu: "2"', "cpu: 10m")
    release.kubectl("apply -f -", text=manifest.replace("kubernetes.io/hostname", "none"))
    release.await_pods()
    client = Client(release.address())
    client.fill(20_000)
    with client.writing("upgrade"):
        release.kubectl("delete statefulset ringcache --cascade=orphan")
        release.helm("--take-ownership --force-conflicts")
    assert "run as cluster" in release.try_helm("--set architecture=standalone,replicaCount=1")
    assert "Release 0.7.0: all nodes." in release.ringctl("cluster status")
    with client.writing("a flag and a setting change, and a pod is removed"):
        release.helm(connectionLimit=200, replicaCount=3, cluster={"settings": {"crash-wait": 9}})
    await_that("it is the setting", lambda: release.status()["settings"]["crash-wait"] == 9)
    with client.writing("3 pods become 6"):
        release.helm(replicaCount=6)
        slots = lambda: [group["slots"] for group in release.status()["groups"]]
        await_that("three groups have slots", lambda: len(slots()) == 3 and min(slots()) > 5000)
    with client.writing("6 pods become 3"):
        release.helm(replicaCount=3)
    release.ringctl("cluster wait")
    assert [group["in_sync"] for group in release.status()["groups"]] == [1]
    with client.writing("all pods are deleted at once"):
        release.replace_pods()
    began = time.monotonic()
    run("helm uninstall ringcache -n life")
    await_that("the pods are gone", lambda: not release.pods(), 100)
    print(f"uninstall, {time.monotonic() - began:.0f} s")
    await_that("the volumes are gone", lambda: not release.get("pvc")["items"])
    # The hooks fail in an uninstallation, which takes their rights away.
    release.kubectl("delete events --field-selector reason=FailedPreStopHook")
    release.helm(replicaCount=2, cluster={"replicationMode": "semi-sync"})
    assert release.status()["settings"]["replication-mode"] == "semi-sync"


def rendered():
    """As GitOps tools operate the chart, from the manifest of 0.4.0 on."""
    release = Release("rendered", existingSecret="ringcache")
    release.kubectl("create secret generic ringcache --from-literal=secret=only-for-this-test")

    def render(**changes):
        release.values.update(changes)
        return run(f"helm template ringcache {CHART} -f -", text=json.dumps(release.values))

    def apply(text):
        release.kubectl("apply -f -", text=text)
        release.await_pods()

    mode = lambda: release.status()["settings"]["replication-mode"]
    former = released_manifest("b9031d4c").replace('cpu: "2"', "cpu: 10m")
    apply(former.replace("kubernetes.io/hostname", "none"))
    client = Client(release.address())
    client.fill(5_000)
    with client.writing("a new image, another mode and a fifth pod"):
        apply(render(replicaCount=5, cluster={"replicationMode": "semi-sync"}))
        await_that("it is the setting", lambda: mode() == "semi-sync")
    with client.writing("5 rendered pods become 2"):
        apply(render(replicaCount=2))
    release.kubectl("delete -f -", text=render())
    await_that("the pods are gone", lambda: not release.pods(), 100)
    await_that("the volumes are gone", lambda: not release.get("pvc")["items"])
    release.kubectl("delete events --field-selector reason=FailedPreStopHook")
    apply(render(cluster={"replicationMode": "async"}))
    assert mode() == "async"
    trial = "kubectl -n rendered apply --dry-run=server -f -"
    assert not fails(trial, text=render(image={"repository": "another"}))
    assert "immutable" in fails(trial, text=render(architecture="standalone", replicaCount=1))
    render(fullnameOverride="memcached")
    text = render(podSecurityContext={"fsGroup": None}, resources=None)
    assert "app.kubernetes.io/instance" in text and "fsGroup:" not in text


def first_start():
    """A missing secret and a wrong flag are named, and an upgrade corrects them."""
    values = {"replicaCount": 2, "cluster": {"replicas": 0}}
    release = Release("first", **values)
    assert not release.try_helm(existingSecret="typo")
    first_line = lambda: release.kubectl("logs ringcache-1").partition("\n")[0]
    assert "/etc/secrets/typo/secret" in await_that("a pod has failed", first_line)
    assert not release.try_helm(existingSecret="")
    assert "kubectl delete pods --wait=false" in run("helm get notes ringcache -n first")
    release.replace_pods()
    client = Client(release.address())
    client.fill(5_000)
    with client.writing("a wrong flag without replicas"):
        assert not release.try_helm(extraArgs=["--typo"])
        await_that("a pod names the flag", lambda: "--typo" in first_line())
        release.helm(extraArgs=["--disable-admin"])


def single_node():
    """A warm restart needs a larger volume than the release has."""
    release = Release("single", architecture="standalone", persistence={"size": "32Mi"})
    release.helm()
    larger = {"warmRestart": {"enabled": True}, "persistence": {"size": "1Gi"}}
    assert "--cascade=orphan" in release.try_helm(**larger)
    assert "run as standalone" in release.try_helm(architecture="cluster")
    assert "by empty ones" in release.try_helm(fullnameOverride="other")
    release.kubectl("delete statefulset ringcache --cascade=orphan")
    assert "run as standalone" in release.try_helm(architecture="cluster")
    release.helm(**larger, flash={"enabled": True, "size": "128Mi"})
    client = Client(release.address())
    client.fill(5_000)
    has_first = lambda: list(client.exchange(b"mg %d\r\n", client.stored[:1]))
    release.helm(connectionLimit=200)
    await_that("the Service has the new pod", has_first)
    client.check("warm restart")
    (pod,) = release.get("pods")["items"]
    container = pod["status"]["containerStatuses"][0]["containerID"].split("//")[1]
    run(f"ctr --namespace k8s.io tasks kill --signal SIGKILL {container}")
    release.kubectl(
        "wait pod/ringcache-0 --for jsonpath={.status.containerStatuses[0].restartCount}=1"
    )
    release.await_pods()
    await_that("the Service has the pod again", has_first)
    client.check("kill")
    copy = Release("copy", replicaCount=2)
    copy.helm()
    servers = "--from memcached://ringcache.single --to ringcache:11211"
    image = "--image registry.example/bridge:0.7.0"
    copy.kubectl(f"run migrate -i --rm --restart Never {image} -- migrate {servers} --once")
    client.address = copy.address()
    client.check("migrate")


def create_certificate(release, name, *hosts):
    new = "openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    run(f"{new} -x509 -subj /CN=ca -keyout {name}-ca.key -out {name}-ca.crt")
    names = ",".join(f"DNS:{host}.all.svc.cluster.local" for host in hosts)
    request = run(f"{new} -subj /CN={name} -keyout {name}.key -addext subjectAltName={names}")
    signer = f"-CA {name}-ca.crt -CAkey {name}-ca.key"
    run(f"openssl x509 -req -copy_extensions copy {signer} -out {name}.crt", text=request)
    files = f"tls.crt={name}.crt,tls.key={name}.key,ca.crt={name}-ca.crt"
    release.kubectl(f"create secret generic {name} --from-file={files}")


def log_in(connection):
    context = ssl.create_default_context(cafile="clients-ca.crt")
    connection = context.wrap_socket(connection, server_hostname="ringcache.all.svc.cluster.local")
    connection.sendall(b"set login 0 0 8\r\napp word\r\n")
    assert connection.recv(100) == b"STORED\r\n"
    return connection


def all_features():
    """TLS, logins, proxies, the bridge and backups together, and a restore and a stop."""
    release = Release("all")
    # A call that is missing in the profile must not stay unnoticed.
    profile = MANIFEST.with_name("seccomp.json").read_text().replace("ERRNO", "KILL_PROCESS", 1)
    Path("/var/lib/kubelet/seccomp").mkdir()
    Path("/var/lib/kubelet/seccomp/ringcache.json").write_text(profile)
    create_certificate(release, "clients", "ringcache")
    create_certificate(release, "nodes", "ringcache-nodes", "*.ringcache-nodes")
    release.kubectl("create secret generic users --from-literal=users=app:word")
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    kind = {"apiVersion": "v1", "kind": "PersistentVolumeClaim"}
    apply({**kind, "metadata": {"name": "backups"}, "spec": claim}, namespace="all")
    pipeline = """
        [pipeline.export.from]
        type = "cache"
        nodes = ["${RINGCACHE_NODES}"]
        secret_file = "${RINGCACHE_SECRET_FILE}"
        tls = { ca = "@/ca.crt", cert = "@/tls.crt", key = "@/tls.key" }
        [pipeline.export.to]
        type = "file"
        path = "/var/lib/ringcache/changes.jsonl"
    """.replace("@", "/etc/secrets/nodes")
    release.helm(
        "--wait",
        replicaCount=2,
        cluster={"replicationMode": "semi-sync", "settings": {"read-lag": "100ms"}},
        tls={"secretName": "clients", "nodesSecretName": "nodes"},
        warmRestart={"enabled": True},
        seccompProfile={"type": "Localhost", "localhostProfile": "ringcache.json"},
        auth={"usersSecret": "users"},
        proxy={"enabled": True, "allocatedMemory": 16, "resources": SMALL["resources"]},
        bridge={"enabled": True, "image": BRIDGE_IMAGE, "config": pipeline},
        backup={"enabled": True, "existingClaim": "backups"},
    )
    client = Client(release.address("ringcache-proxy"), log_in)
    client.fill(5_000)
    release.kubectl("create job monday --from cronjob/ringcache-backup")
    release.kubectl("wait --for condition=Complete job/monday --timeout 150s")
    with log_in(socket.create_connection(client.address)) as connection:
        connection.sendall(b"flush_all\r\n")
        assert connection.recv(100) == b"OK\r\n"
    target = "--to=app:word@ringcache.all.svc.cluster.local:11211"
    arguments = [target, "--tls", "--ca=/etc/secrets/clients/ca.crt", "--merge"]
    job = json.loads(
        release.kubectl(
            "create job restore --from cronjob/ringcache-backup --dry-run=client -o json"
        )
    )
    pod = job["spec"]["template"]["spec"]
    del pod["initContainers"]
    arguments = ["restore", "/backups/ringcache/monday", *arguments]
    pod["containers"][0].update(name="restore", args=arguments)
    apply(job, namespace="all")
    release.kubectl("wait --for jsonpath={.status.conditions[0].type} job/restore --timeout 150s")
    assert "is restored" in release.kubectl("logs job/restore")
    client.check("restore")
    with client.writing("an update with memory files"):
        release.helm(connectionLimit=200)
    release.ringctl("cluster wait")
    # The container may end before the command does.
    fails("kubectl -n all exec ringcache-0 -- ringctl cluster stop")
    restarts = lambda: [
        pod["status"]["containerStatuses"][0]["restartCount"] for pod in release.pods()
    ]
    await_that("all pods have started again", lambda: restarts() == [1, 1])
    release.ringctl("cluster wait")
    client.check("cluster stop")


def hashing():
    """The pods that Helm names for clients are the primaries, also after growth."""
    release = Release("hashing", cluster={"clientHashing": "gomemcache"})
    release.helm(replicaCount=2)
    client = Client(release.address())
    client.fill(2000)
    with client.writing("a server is added"):
        release.helm(replicaCount=4)
        run(run("helm get notes ringcache -n hashing").split("first:")[1].split("\n")[2].strip())
        release.ringctl("cluster wait")
    groups = {it["primary"].split(".")[0]: it["slots"] for it in release.status()["groups"]}
    assert groups == {"ringcache-0": 8192, "ringcache-1": 8192}, groups
    assert 'must stay "gomemcache"' in release.try_helm("--set cluster.clientHashing=dalli")


def grafana():
    """The values for Grafana's servers give each listed pod a third of the slots."""
    release = Release("grafana")
    release.helm(f"-f {CHART}/grafana.yaml --set allocatedMemory=64", replicaCount=6)
    release.ringctl("cluster wait")
    status = release.status()
    groups = {it["primary"].split(".")[0]: it["slots"] // 10 for it in status["groups"]}
    assert groups == {f"ringcache-{number}": 546 for number in range(3)}, groups
    assert status["client_hashing"].startswith("jump ")
    Client(release.address()).fill(2000)


def passes(test):
    try:
        test()
    except Exception:  # noqa: BLE001 The other tests continue.
        print(f"{test.__name__} has failed: {traceback.format_exc()}", flush=True)
        return False
    print(f"{test.__name__} has passed", flush=True)
    return True


def show_state():
    print(fails("kubectl get --raw /readyz") or run("kubectl get pods -A"))
    print(run("kubectl get events -A --field-selector type=Warning")[-4000:])
    for log in sorted(Path("/var/log/pods").glob("*/*/*.log")):
        print(log.parent, *log.read_text().splitlines()[-4:], sep="\n")


def main():
    tests = [life_cycle, rendered, all_features, first_start, hashing, grafana]
    tests += [single_node, refusals]
    tests = [test for test in tests if test.__name__ in sys.argv or len(sys.argv) == 1]
    try:
        machine.start()
    except AssertionError:
        for log in machine.STATE.glob("*.log"):
            print(log, *log.read_text().splitlines()[-10:], sep="\n")
        raise
    with ThreadPoolExecutor(2) as pool:
        if not all(list(pool.map(passes, tests))):
            show_state()
            sys.exit(1)


main()
