//! The trace of an address: the stops that have saved records there, and whether another process
//! has served it since. So a start detects a run that had none of its files.
//!
//! Each address has a file, which only a process that keeps its records creates. It is JSON: by the
//! time of each stop, whether it is outdated. Other programs don't write that file, so a second one
//! has the [`connections`] that the kernel listed at the last stop. The kernel soon forgets them,
//! so that file also tells for how long the machine has run since.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ringcache_engine::checksum::crc32c;
use ringcache_uring::sys;
use ringcache_worker::clock::{Clock, SystemTime, boot_id};
use serde::{Deserialize, Serialize};

use super::connections;
use crate::admin::socket_path::is_private;
use crate::files;

/// Followed by the user's id.
const USUAL_FOLDER: &str = "/var/tmp/ringcache-";
const STOPS_MAX: usize = 16;
const BYTES_MAX: u64 = 4096;
/// Enough for a million connections.
const CONNECTIONS_BYTES_MAX: u64 = 16 << 20;
/// The host in the name of a file, for a socket on all addresses.
const ANY_HOST: &str = "any";

/// The state of the machine at the last stop.
#[derive(Serialize, Deserialize)]
struct LastStop {
    at: u64,
    ports: Vec<SocketAddr>,
    connections: BTreeSet<u32>,
    boot_id: u64,
    uptime_millis: u64,
}

impl LastStop {
    fn read(stops: &Path) -> Option<Self> {
        let bytes = files::read(&connections_file(stops), CONNECTIONS_BYTES_MAX).ok()?;
        serde_json::from_slice(&bytes).ok()
    }

    fn downtime(&self, clock: &Clock) -> Duration {
        clock.downtime(SystemTime { monotonic: self.uptime_millis, unix: self.at }, self.boot_id)
    }
}

/// The files of the addresses that a node serves.
#[derive(Clone)]
pub(in crate::server) struct AddressState {
    directory: PathBuf,
    /// Whether a supervisor has provided the folder. It then belongs to this service, no matter who
    /// owns it and whichever network namespace the service gets.
    is_provided: bool,
    /// The two parts of each file's name: the network with the port, and the host.
    addresses: Vec<(String, String)>,
    ports: Vec<SocketAddr>,
    /// A cluster detects replaced nodes itself, so its nodes only outdate the stops of others.
    is_in_cluster: bool,
}

impl AddressState {
    /// `state` is the directory that systemd provides.
    pub fn of(
        ports: &[SocketAddr],
        socket: Option<&Path>,
        state: Option<&Path>,
        is_in_cluster: bool,
    ) -> Self {
        let network = fs::metadata("/proc/self/ns/net").map_or(0, |it| it.ino());
        let names = ports.iter().map(|address| {
            let host = Some(address.ip().to_canonical()).filter(|ip| !ip.is_unspecified());
            let host = host.map_or(ANY_HOST.to_owned(), |ip| ip.to_string());
            (format!("{network}-{}", address.port()), host)
        });
        let socket = socket.map(|path| crc32c(path.as_os_str().as_bytes()));
        let addresses = names.chain(socket.map(|it| ("unix".to_owned(), format!("{it:08x}"))));
        let usual = || PathBuf::from(format!("{USUAL_FOLDER}{}", sys::user_id()));
        let directory = state.map_or_else(usual, Path::to_owned);
        Self {
            directory,
            is_provided: state.is_some(),
            addresses: addresses.collect(),
            ports: ports.to_vec(),
            is_in_cluster,
        }
    }

    fn has_private_directory(&self) -> bool {
        match self.is_provided {
            true => self.directory.is_dir(),
            false => fs::symlink_metadata(&self.directory).is_ok_and(|it| is_private(&it)),
        }
    }

    /// The path of a file about the first address, with the extension `kind`. Creates the folder if
    /// the file `is_needed`. `None`: the kernel has chosen the port, or the folder is not usable.
    pub fn note_path(&self, kind: &str, is_needed: bool) -> Option<PathBuf> {
        let (port, host) = self.addresses.first()?;
        let is_usable =
            if is_needed { self.create_directory() } else { self.has_private_directory() };
        is_usable.then(|| self.directory.join(format!("{port}-{host}.{kind}")))
    }

    /// Whether a note that a later start at this address needs could be lost.
    pub fn may_lose_notes(&self) -> bool {
        !(self.addresses.is_empty()
            || self.is_durable() && (self.is_provided || self.create_directory()))
    }

    fn is_durable(&self) -> bool {
        let folder = fs::canonicalize(&self.directory).or_else(|_| fs::canonicalize("/var/tmp"));
        let mounts = fs::read("/proc/self/mountinfo").unwrap_or_default();
        self.is_provided
            || folder.is_ok_and(|it| outlasts_service(&String::from_utf8_lossy(&mounts), &it))
    }

    /// The same addresses in a folder that `PrivateTmp` leaves alone, and that lasts as long as a
    /// memory file on tmpfs.
    pub fn in_shared_memory(&self) -> Self {
        let directory = format!("/dev/shm/ringcache-{}", sys::user_id()).into();
        Self { directory, is_provided: false, ..self.clone() }
    }

    /// Returns whether the folder is usable, and warns otherwise.
    fn create_directory(&self) -> bool {
        _ = DirBuilder::new().mode(0o700).create(&self.directory);
        let is_usable = self.has_private_directory();
        if !is_usable {
            warn(&self.directory, "it is missing, or other users can write to it");
        }
        is_usable
    }

    /// Whether the file with this name is about an address that this node serves.
    fn overlaps(&self, name: &str) -> bool {
        let Some((port, host)) = name.strip_suffix(".stops").and_then(|it| it.rsplit_once('-'))
        else {
            return false;
        };
        let is_same = |own: &str| {
            own == port || self.is_provided && own.rsplit('-').next() == port.rsplit('-').next()
        };
        let mut hosts = self.addresses.iter().filter(|own| is_same(&own.0)).map(|own| &own.1);
        hosts.any(|own| own == host || own == ANY_HOST || host == ANY_HOST)
    }

    fn overlapping_files(&self) -> Vec<PathBuf> {
        let other = (!self.is_provided).then(|| self.in_shared_memory());
        let folders = other.iter().chain([self]).filter(|it| it.has_private_directory());
        let all = folders.flat_map(|it| fs::read_dir(&it.directory)).flatten().flatten();
        let own = all.filter(|file| self.overlaps(&file.file_name().to_string_lossy()));
        own.map(|file| file.path()).collect()
    }

    fn own_files(&self) -> Vec<PathBuf> {
        if self.is_in_cluster { Vec::new() } else { self.overlapping_files() }
    }

    /// The times of the stops after which another process has served one of these addresses.
    pub fn outdated(&self) -> Vec<u64> {
        let files = self.own_files();
        let stops = files.iter().flat_map(|file| read(file));
        let marked = stops.filter_map(|(at, is_outdated)| is_outdated.then_some(at));
        let last = files.iter().filter_map(|file| LastStop::read(file));
        let served = last.filter(|stop| connections::has_other(&stop.ports, &stop.connections));
        marked.chain(served.map(|stop| stop.at)).collect()
    }

    /// The times of the stops since which the machine has run for longer than `downtime_max`.
    pub fn expired(&self, clock: &Clock, downtime_max: Duration) -> Vec<u64> {
        let last = self.own_files().into_iter().filter_map(|file| LastStop::read(&file));
        last.filter(|stop| stop.downtime(clock) > downtime_max).map(|stop| stop.at).collect()
    }

    /// Marks all stops as outdated, and forgets the one that this process has `consumed`.
    pub fn note_start(&self, consumed: Option<u64>) {
        for file in self.overlapping_files() {
            let before = read(&file);
            let others = before.keys().filter(|at| Some(**at) != consumed);
            let stops = others.map(|at| (*at, true)).collect();
            if stops != before {
                write(&file, &stops);
            }
            _ = files::remove(&connections_file(&file));
        }
    }

    /// Whether the file `list` marks the records of this time as outdated. `None`: it lacks them.
    pub fn is_outdated(list: &Path, at: u64) -> Option<bool> {
        read(list).get(&at).copied()
    }

    /// Whether `list` is in a folder that stays behind when a volume moves to another machine.
    pub fn is_of_machine(list: &Path) -> bool {
        list.as_os_str().as_bytes().starts_with(USUAL_FOLDER.as_bytes())
    }

    /// Keeps systemd-tmpfiles from removing old notes, for as long as the result is open.
    pub fn hold_folder(&self) -> Option<fs::File> {
        let is_temporary = !self.is_provided && self.has_private_directory();
        let folder = is_temporary.then(|| fs::File::open(&self.directory).ok())??;
        folder.try_lock_shared().ok().map(|()| folder)
    }

    /// Lists records that will outlast this process. Returns the file if it is durable, and has
    /// them.
    pub fn list(&self, at: u64) -> Option<PathBuf> {
        self.add(at).filter(|_| self.is_durable())
    }

    fn add(&self, at: u64) -> Option<PathBuf> {
        let place = if self.is_durable() { self } else { &self.in_shared_memory() };
        if self.is_in_cluster || self.addresses.is_empty() || !place.create_directory() {
            return None;
        }
        let file = |(port, host): &(_, _)| place.directory.join(format!("{port}-{host}.stops"));
        for file in self.addresses.iter().map(file) {
            let older = read(&file).into_iter().rev().take(STOPS_MAX - 1);
            write(&file, &older.chain([(at, false)]).collect());
        }
        std::path::absolute(file(&self.addresses[0]))
            .ok()
            .filter(|file| read(file).contains_key(&at))
    }

    /// Like [`AddressState::list`], at a graceful stop.
    pub fn note_stop(&self, at: u64) -> Option<PathBuf> {
        let list = self.add(at)?;
        let (ports, connections) = (self.ports.clone(), connections::all(&self.ports));
        let (boot_id, uptime_millis) = (boot_id(), sys::monotonic_millis());
        let text = serde_json::json!(LastStop { at, ports, connections, boot_id, uptime_millis });
        let file = connections_file(&list);
        files::replace(&file, &text.to_string()).unwrap_or_else(|error| warn(&file, error));
        self.is_durable().then_some(list)
    }
}

/// Whether the mount of `folder` is neither in memory, nor the root of a container, nor systemd's
/// `PrivateTmp`. `mounts` has the format of proc_pid_mountinfo(5).
fn outlasts_service(mounts: &str, folder: &Path) -> bool {
    let parents = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ');
        let (root, point) = (fields.nth(3)?, fields.next()?);
        let kind = fields.skip_while(|field| *field != "-").nth(1)?;
        let is_temporary = ["tmpfs", "ramfs", "overlay"].iter().any(|it| kind.contains(it))
            || root.contains("/systemd-private-");
        folder.starts_with(point).then_some((point.len(), is_temporary))
    });
    parents.max_by_key(|(length, _)| *length).is_some_and(|(_, is_temporary)| !is_temporary)
}

fn connections_file(stops: &Path) -> PathBuf {
    stops.with_extension("connections")
}

fn read(file: &Path) -> BTreeMap<u64, bool> {
    let bytes = files::read(file, BYTES_MAX).ok();
    bytes.and_then(|it| serde_json::from_slice(&it).ok()).unwrap_or_default()
}

fn write(file: &Path, stops: &BTreeMap<u64, bool>) {
    let text = serde_json::json!(stops).to_string();
    let written = match stops.is_empty() {
        true => files::remove(file).map(drop),
        // A full volume has no room for a new file, but outdating stops only shortens this one.
        false => files::replace(file, &text).or_else(|error| overwrite(file, &text).or(Err(error))),
    };
    written.unwrap_or_else(|error| warn(file, error));
}

fn overwrite(path: &Path, text: &str) -> std::io::Result<()> {
    let file = fs::OpenOptions::new().write(true).open(path)?;
    std::os::unix::fs::FileExt::write_all_at(&file, text.as_bytes(), 0)?;
    file.set_len(text.len() as u64)
}

fn warn(path: &Path, reason: impl std::fmt::Display) {
    tracing::warn!(
        "cannot write {}: {reason}. A start will not notice that another process has served this \
         address, and may return old values",
        path.display()
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_outdates_the_stops_at_all_addresses_that_it_serves() {
        let state = std::env::temp_dir().join(format!("ringcache-trace-{}", std::process::id()));
        let trace = |addresses: &str, is_in_cluster| {
            let ports = Vec::from_iter(addresses.split(' ').map(|it| it.parse().expect("valid")));
            AddressState::of(&ports, None, Some(&state), is_in_cluster)
        };
        for (saved, between, is_outdated) in [
            ("127.0.0.1:1", "0.0.0.0:1", true),
            ("[::]:2", "127.0.0.1:2", true),
            ("127.0.0.1:3", "127.0.0.1:9 127.0.0.1:3", true),
            ("127.0.0.1:4", "127.0.0.2:4 127.0.0.1:44", false),
        ] {
            trace(saved, false).note_stop(7);
            trace(between, true).note_start(None);
            assert_eq!(trace(saved, false).outdated() == [7], is_outdated, "{saved}, {between}");
        }
        fs::remove_dir_all(&state).expect("a stop has created it");
    }

    #[test]
    fn only_a_mount_of_a_disk_outlasts_the_service() {
        for (root, kind, expected) in [
            ("/", "xfs", true),
            ("/", "tmpfs", false),
            ("/", "fuse.fuse-overlayfs", false),
            ("/var/tmp/systemd-private-1-memcached.service-a/tmp", "ext4", false),
        ] {
            let mounts = [
                "1 0 8:1 / / rw - ext4 /dev/a rw",
                &format!("2 1 8:1 {root} /var/tmp rw shared:1 - {kind} a rw"),
                "3 1 0:9 / /var/tmp/ring rw - tmpfs a rw",
            ];
            assert_eq!(
                outlasts_service(&mounts.join("\n"), Path::new("/var/tmp/ringcache-0")),
                expected,
                "{root} {kind}"
            );
        }
    }

    #[test]
    fn a_provided_folder_counts_in_every_network_namespace() {
        let ports = ["0.0.0.0:11211".parse().expect("valid")];
        let overlaps = |state, name| AddressState::of(&ports, None, state, false).overlaps(name);
        assert!(overlaps(Some(Path::new("/state")), "7-11211-any.stops"));
        assert!(!overlaps(Some(Path::new("/state")), "7-11212-any.stops"));
        assert!(!overlaps(None, "7-11211-any.stops"));
    }
}
