"""Starts a Kubernetes with one machine. tests/kubernetes/run provides the namespaces."""

import json
import os
import subprocess
import time
from pathlib import Path

ADDRESS, MACHINE = "10.0.0.1", "machine"
STATE = Path("/run/home")
VOLUMES = 48
COMMAND_SECONDS = 300


def run(command, *more, text=None):
    words = [*command.split(), *more]
    done = subprocess.run(
        words, input=text, capture_output=True, text=True, check=False, timeout=COMMAND_SECONDS
    )
    assert done.returncode == 0, f"{command} {more}: {done.stdout}{done.stderr}"
    return done.stdout


def fails(command, *more, text=None):
    """Returns the error of a command, or None."""
    try:
        run(command, *more, text=text)
    except AssertionError as error:
        return str(error)
    return None


def await_that(what, condition, seconds=200):
    """Repeats a condition that is false, or whose command or connection fails."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            if result := condition():
                return result
        except (AssertionError, OSError) as error:
            result = error
        assert time.monotonic() < deadline, f"timed out: {what}: {result}"
        time.sleep(1)


def apply(*objects, namespace="default"):
    items = {"apiVersion": "v1", "kind": "List", "items": objects}
    run(f"kubectl apply -n {namespace} -f -", text=json.dumps(items))


def serve(command):
    with open(STATE / f"{command.split()[0]}.log", "w") as log:
        subprocess.Popen(command.split(), stdout=log, stderr=log, cwd=STATE)


def write(name, content):
    (STATE / name).parent.mkdir(exist_ok=True)
    (STATE / name).write_text(content if isinstance(content, str) else json.dumps(content))


def prepare_machine():
    run("mount --rbind /run /mnt")
    for folder in ["/run", "/var/lib", "/var/log", "/opt", "/tmp", "/usr/libexec"]:
        run(f"mount -t tmpfs tmpfs {folder}")
    run("mount --make-rshared /")
    STATE.mkdir()
    os.chdir(STATE)
    run(f"hostname {MACHINE}")
    for command in ["link set lo up", "link add lan up type bridge"]:
        run(f"ip {command}")
    run(f"ip address add {ADDRESS}/24 dev lan")
    run("ip route add default via 10.0.0.2 dev lan")
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")


def start_control_plane():
    run("openssl genrsa -out accounts.key 2048")
    write("tokens", "test,admin,1,system:masters\n")
    server = {"server": f"https://{ADDRESS}:6443", "insecure-skip-tls-verify": True}
    config = {
        "current-context": "test",
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "test", "user": {"token": "test"}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
    }
    write(".kube/config", {"apiVersion": "v1", "kind": "Config", **config})
    serve("etcd --data-dir etcd")
    serve(
        f"kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address {ADDRESS} "
        "--cert-dir certificates --token-auth-file tokens --authorization-mode RBAC "
        "--service-account-issuer https://test --service-account-key-file accounts.key "
        "--service-account-signing-key-file accounts.key --service-cluster-ip-range 10.96.0.0/24 "
        "--kubelet-preferred-address-types InternalIP --profiling=false"
    )
    await_that("the API server is ready", lambda: not fails("kubectl get --raw /readyz"))
    common = "--kubeconfig .kube/config --leader-elect=false --secure-port 0"
    serve(f"kube-scheduler {common}")
    serve(
        f"kube-controller-manager {common} --root-ca-file certificates/apiserver.crt "
        "--service-account-private-key-file accounts.key"
    )


def start_kubelet():
    addresses = {"type": "host-local", "subnet": "10.1.0.0/22", "routes": [{"dst": "0.0.0.0/0"}]}
    write(
        "cni/pods.conf", {"cniVersion": "0.4.0", "name": "pods", "type": "ptp", "ipam": addresses}
    )
    write(
        "containerd.toml",
        f"""version = 2
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "registry.example/pause:1"
        disable_cgroup = true
        disable_apparmor = true
        disable_hugetlb_controller = true
        restrict_oom_score_adj = true
        containerd.snapshotter = "native"
        cni = {{ bin_dir = "/usr/lib/cni", conf_dir = "{STATE}/cni" }}""",
    )
    serve("containerd --config containerd.toml")
    load = "ctr --namespace k8s.io images import --snapshotter native /mnt/images.tar"
    await_that("containerd has the images", lambda: not fails(load))
    config = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "featureGates": {"KubeletInUserNamespace": True},
        "cgroupsPerQOS": False,
        "enforceNodeAllocatable": [],
        "failSwapOn": False,
        "localStorageCapacityIsolation": False,
        "clusterDNS": [ADDRESS],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
    }
    write("kubelet.json", config)
    serve(f"kubelet --config kubelet.json --kubeconfig .kube/config --node-ip {ADDRESS}")


def start_network():
    serve(
        "kube-proxy --kubeconfig .kube/config --conntrack-max-per-core 0 "
        "--conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0"
    )
    zone = f"kubernetes cluster.local {{\nkubeconfig {STATE}/.kube/config test\n}}"
    write("Corefile", f". {{\nbind {ADDRESS}\n{zone}\n}}\n")
    serve("coredns")


def create_volume(number):
    folder = STATE / f"volume-{number}"
    folder.mkdir()
    machine = {"key": "kubernetes.io/hostname", "operator": "In", "values": [MACHINE]}
    spec = {
        "capacity": {"storage": "10Gi"},
        "accessModes": ["ReadWriteOnce"],
        "local": {"path": str(folder)},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [machine]}]}},
    }
    metadata = {"name": folder.name}
    return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec}


def start():
    prepare_machine()
    start_control_plane()
    start_kubelet()
    start_network()
    apply(*map(create_volume, range(VOLUMES)))
    ready = f"kubectl wait --for condition=Ready node/{MACHINE}"
    await_that("the machine is ready", lambda: not fails(ready), 120)
