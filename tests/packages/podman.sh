# shellcheck shell=bash
# Prepares Podman for a script in a mount namespace of its own. Everything stays in memory.

readonly packaging=/run/packaging/container
repository="$(realpath "${BASH_SOURCE[0]%/*}/../..")"
mount -t tmpfs tmpfs /run
cp -r "$repository/net/node/packaging" /run
# The repository may be in one of the folders that are hidden here.
mkdir /run/repository
mount --bind "$repository" /run/repository
for folder in /var/lib /var/tmp /dev/shm; do mount -t tmpfs tmpfs "$folder"; done
mount -t cgroup2 cgroup2 /sys/fs/cgroup
export CONTAINERS_CONF=/run/containers.conf STORAGE_DRIVER=vfs
cat >"$CONTAINERS_CONF" <<'CONF'
[containers]
cgroups = "disabled"
default_ulimits = ["nofile=16384:16384", "nproc=4096:4096", "memlock=8388608:8388608"]
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "none"
runtime = "crun"
CONF

# Usage: build_image TAG PROGRAMS [ringcache-bridge]. The given programs replace the stages that
# would download an image and compile them again.
build_image() {
    local files="/run/build/${1//[:\/]/-}"
    /run/repository/net/node/packaging/container/collect-files "$2" "$files/image" "${@:3}"
    podman build --quiet --network none --tag "$1" ${3:+--target bridge} --build-context "build=$files" \
        --build-context "build-bridge=$files" "$packaging" >/dev/null
}
