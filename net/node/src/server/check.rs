//! `--check`: the steps of a start that can fail, as far as they change nothing. It creates no
//! lasting file, takes no lock, accepts no client, and contacts no other node.
//!
//! A port or file that is in use is no error: the server that this node will replace still runs.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::Path;

use ringcache_engine::{Engine, HashSeed};
use ringcache_uring::driver::IoInterface;
use ringcache_uring::sys;
use ringcache_worker::mesh;
use ringcache_worker::worker::message::WorkerMeshEnd;

use super::addresses::AddressGroup;
use super::memory_file::exposed::ExposedFile;
use super::memory_file::{self, MemoryFileError, mount};
use super::restoring::VerifiedBackups;
use super::worker_threads::WorkerThread;
use super::{
    ServeError, bound, flash_files, http, permissions, replication, sockets, start_report,
};
use crate::config::{AdminSocket, Config, Listen};
use crate::files::{self, PrivateFileError, ReloadCause};
use crate::node::NodeParts;
use crate::socket_file;

/// Returns the report, or the error with which a start would end.
pub fn check(config: &Config) -> Result<String, ServeError> {
    sys::fit_allocator_to_address_space();
    let (decisions, _) = bound::fit_to_machine(config)?;
    let parts = NodeParts::new(config);
    let (credentials, _) = bound::read_secrets(config, &parts)?;
    let mut in_use = InUse::default();
    in_use.check_ports(config, &decisions.sockets.listen, credentials.requires_authentication())?;
    sockets::drop_privileges(config.process.user.as_deref())?;
    in_use.check_sockets(config)?;
    parts.auth.load(ReloadCause::Requested)?;
    permissions::warn(&config.secret_files(), config.process.user.as_deref());
    VerifiedBackups::check(&config.restore)?;
    let cluster_seed =
        config.cluster.as_ref().and_then(|_| bound::choose_seed(config, &credentials));
    in_use.check_records(config, cluster_seed)?;
    check_state(config)?;
    check_workers(config, decisions.io)?;
    let memory = config.memory.bytes >> 20;
    let needed = decisions.needed_bytes(config) >> 20;
    let workers = config.workers;
    let io = decisions.io.name();
    let mut report = format!(
        "These flags work here: -m {memory} -t {workers} with {io}, in at most {needed} MiB.\n"
    );
    let lists =
        [("Without effect", &config.ignored_options), ("In use by a running server", &in_use.0)];
    for (title, list) in lists.iter().filter(|(_, list)| !list.is_empty()) {
        report += &format!("{title}: {}\n", list.join(", "));
    }
    Ok(report)
}

/// The addresses and files that another process has.
#[derive(Default)]
struct InUse(Vec<String>);

impl InUse {
    fn note<T>(&mut self, name: impl ToString, result: io::Result<T>) -> io::Result<()> {
        match result {
            Err(error) if error.kind() == ErrorKind::AddrInUse => self.0.push(name.to_string()),
            other => drop(other?),
        }
        Ok(())
    }

    fn check_ports(
        &mut self,
        config: &Config,
        listen: &[Listen],
        has_secret: bool,
    ) -> Result<(), ServeError> {
        let for_clients = |port| AddressGroup::all(listen, port);
        let for_nodes = |port| {
            replication::groups(listen, port, has_secret).map(AddressGroup::without_overlaps)
        };
        let mut seen = Vec::new();
        for (kind, groups) in [
            ("TCP", config.sockets.port.map(for_clients)),
            ("replication", config.replication.port.map(for_nodes)),
            ("HTTP", config.http.as_ref().map(|it| Ok(vec![http::addresses(it)?]))),
        ] {
            for group in groups.transpose()?.unwrap_or_default() {
                group.open(kind, |address: &SocketAddr| {
                    if seen.iter().any(|other| overlap(other, address)) {
                        return Err(io::Error::other("two flags name this port"));
                    }
                    seen.push(*address);
                    self.note(address, sys::bind_tcp(address))
                })?;
            }
        }
        for group in config.sockets.udp_port.map(for_clients).transpose()?.unwrap_or_default() {
            group.open("UDP", |it| self.note(format!("UDP {it}"), sys::bind_udp(it, false)))?;
        }
        Ok(())
    }

    fn check_sockets(&mut self, config: &Config) -> Result<(), ServeError> {
        let admin =
            if let AdminSocket::At(path) = &config.admin_socket { Some(path) } else { None };
        for path in config.sockets.socket_path.iter().chain(admin) {
            let result = writable_folder(path).and_then(|_| socket_file::check_unused(path));
            let what = format!("the Unix socket {}", path.display());
            self.note(path.display(), result)
                .map_err(|source| ServeError::Listen { what, source })?;
        }
        Ok(())
    }

    fn check_records(&mut self, config: &Config, seed: Option<HashSeed>) -> Result<(), ServeError> {
        if let Some(path) = &config.memory.file {
            let mut check = || -> Result<(), MemoryFileError> {
                let place = self.open(path)?;
                writable_folder(path)?;
                let warning = mount::crash_warning(&place).filter(|_| config.memory.keeps_always);
                let is_file = place.metadata()?.is_file();
                let exposed = ExposedFile::warning(&std::path::absolute(path)?, &place);
                for text in warning.into_iter().chain(exposed.filter(|_| is_file)) {
                    tracing::warn!("{text}");
                }
                memory_file::check(path, &place, config.memory.bytes, seed)
            };
            check().map_err(|source| ServeError::MemoryFile {
                path: path.display().to_string(),
                source,
            })?;
        }
        for (path, bytes) in &config.flash.files {
            let mut check =
                || flash_files::check(&self.open(&flash_files::resolve(path)?)?, *bytes);
            check().map_err(|source| flash_files::failed(path, source))?;
        }
        Ok(())
    }

    /// Opens a file for reading, or the folder in which a start would create it.
    fn open(&mut self, path: &Path) -> Result<File, PrivateFileError> {
        let Some(file) = files::inspect_private(path)? else { return Ok(writable_folder(path)?) };
        sys::check_writable(path)?;
        self.0.extend(sys::has_writer(&file).then(|| path.display().to_string()));
        Ok(file)
    }
}

fn overlap(one: &SocketAddr, other: &SocketAddr) -> bool {
    let [first, second] = [one.ip(), other.ip()];
    one.port() != 0
        && (one.port(), one.is_ipv4()) == (other.port(), other.is_ipv4())
        && (first == second || first.is_unspecified() || second.is_unspecified())
}

fn writable_folder(file: &Path) -> io::Result<File> {
    let folder = files::folder_of(file)?;
    sys::check_writable(&folder).and_then(|()| File::open(folder))
}

/// Checks the places of the small files that a node writes.
fn check_state(config: &Config) -> Result<(), ServeError> {
    let failed = |what| move |source| ServeError::System { what, source };
    if let Some(cluster) = config.cluster.as_ref().filter(|it| it.etcd.is_none()) {
        let nearest = cluster.directory.ancestors().find(|it| it.exists());
        let voter =
            files::inspect_private(&cluster.directory.join("voter")).map_err(io::Error::other);
        voter
            .and(sys::check_writable(nearest.unwrap_or(Path::new("."))))
            .map_err(failed("--cluster-dir"))?;
    }
    let check_pid_file = |path| writable_folder(path).and(start_report::read_pid_file(path));
    if let Some(Err(error)) = config.process.pid_file.as_deref().map(check_pid_file) {
        tracing::warn!(%error, "cannot write the pid file");
    }
    let node_file = config.replication.node_file.as_deref().map(writable_folder);
    node_file.transpose().map(drop).map_err(failed("the node file"))
}

/// Reserves the memory, and creates the threads and their drivers.
fn check_workers(config: &Config, io: IoInterface) -> Result<(), ServeError> {
    Engine::open(&config.engine_options(), config.workers)?;
    let (ends, wakers): (Vec<WorkerMeshEnd>, _) = mesh::mesh(config.workers)
        .map_err(|source| ServeError::System { what: "cannot create an eventfd", source })?;
    WorkerThread::spawn_all(ends.iter().map(|_| Vec::new()).collect(), &wakers, config, io, None)
        .map(drop)
}
