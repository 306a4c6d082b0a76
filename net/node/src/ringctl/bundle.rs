//! The archive that `ringctl setup` writes for one machine, and that `ringctl join` installs.
//!
//! It is a tar file whose paths begin at the root directory. Its list of checksums has the format
//! of `sha256sum`, and covers all other files.

use std::collections::BTreeMap;
use std::io::{self, Read};

use ring::digest::{SHA256, digest};
use ringcache_node::cluster::PORT_OFFSET;
use serde::{Deserialize, Serialize};

/// The format of bundles, and of the directory of `ringctl setup`.
pub const FORMAT: u32 = 1;
/// The size of the longest bundle.
pub const BYTES_MAX: u64 = 1 << 20;
/// The user and the group of the nodes.
pub const SERVICE_USER: &str = "ringcache";
/// The former machines that a cluster remembers. Their longest names fit into its setting.
pub const RETIRED_MAX: usize = 9;
pub const FIRST_HTTP_PORT: u16 = 9150;

pub const MANIFEST: &str = "etc/ringcache/bundle.json";
pub const CHECKSUMS: &str = "etc/ringcache/SHA256SUMS";
pub const SECRET: &str = "etc/ringcache/secret";
pub const PROXY_SECRET: &str = "etc/ringcache/proxy.secret";
pub const PASSWORD: &str = "etc/ringcache/dashboard-password";
pub const AUTHORITY: &str = "etc/ringcache/nodes-ca.pem";
pub const CERTIFICATE: &str = "etc/ringcache/node.pem";
pub const KEY: &str = "etc/ringcache/node.key";
pub const PROXY_FLAGS: &str = "etc/ringcached.conf";
pub const NODE_FLAGS: [&str; 2] = ["etc/ringcached-1.conf", "etc/ringcached-2.conf"];
pub const NODE_UNITS: [&str; 2] = [
    "etc/systemd/system/ringcached@1.service.d/machine.conf",
    "etc/systemd/system/ringcached@2.service.d/machine.conf",
];
pub const MACHINE_UNIT: &str = "etc/systemd/system/ringcached.service";
pub const MOUNT_UNIT: &str = "etc/systemd/system/run-ringcache.mount";
pub const BACKUP_UNIT: &str = "etc/systemd/system/ringcache-backup.service";
pub const BACKUP_TIMER: &str = "etc/systemd/system/ringcache-backup.timer";

/// Only root and the nodes may read these files.
const PRIVATE: [&str; 4] = [SECRET, PROXY_SECRET, PASSWORD, KEY];
/// A bundle has no other files than these and the private ones.
const PUBLIC: [&str; 13] = [
    MANIFEST,
    CHECKSUMS,
    AUTHORITY,
    CERTIFICATE,
    PROXY_FLAGS,
    NODE_FLAGS[0],
    NODE_FLAGS[1],
    NODE_UNITS[0],
    NODE_UNITS[1],
    MACHINE_UNIT,
    MOUNT_UNIT,
    BACKUP_UNIT,
    BACKUP_TIMER,
];

/// A machine of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedMachine {
    /// Its host name or IPv4 address.
    pub name: String,
    /// A witness runs one node, which only votes.
    pub is_witness: bool,
    /// The generation of the bundles in which it was added. The cluster is formed with the first.
    pub since: u64,
    /// The machine whose records it takes over, and the predecessors of that one, in case it has
    /// never joined.
    pub replaces: Vec<String>,
    /// The port for clients of its first node, while memcached has the final one.
    pub interim_port: Option<u16>,
}

/// The ports of one node.
#[derive(Clone, Copy)]
pub struct NodePorts {
    pub clients: u16,
    pub replication: u16,
    pub http: u16,
}

impl NodePorts {
    /// The node's `--cluster-dir`. By default, it is named after the final port for clients.
    pub fn state_directory(self) -> String {
        format!("/var/lib/ringcache/{}", self.replication - PORT_OFFSET)
    }
}

impl PlannedMachine {
    /// A machine that holds records, and is added in the generation `since`.
    pub fn new(name: &str, since: u64) -> Self {
        Self {
            name: name.to_owned(),
            is_witness: false,
            since,
            replaces: vec![],
            interim_port: None,
        }
    }

    /// The ports of its nodes, if the first one has `port` for clients.
    pub fn nodes(&self, port: u16) -> Vec<NodePorts> {
        let count = if self.is_witness { 1 } else { 2 };
        let ports = |at| NodePorts {
            clients: self.interim_port.filter(|_| at == 0).unwrap_or(port + at),
            replication: port + at + PORT_OFFSET,
            http: FIRST_HTTP_PORT + at,
        };
        (0..count).map(ports).collect()
    }
}

/// What `ringctl join` must know about a bundle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BundleManifest {
    pub format: u32,
    /// A random ID of the directory of `ringctl setup`.
    pub setup: String,
    /// Rises with each run of `ringctl setup`.
    pub generation: u64,
    /// The Unix times between which the certificate is valid.
    pub valid_from: u64,
    pub valid_until: u64,
    /// `None`: the bundle installs a proxy.
    pub machine: Option<PlannedMachine>,
    /// The names of all machines of the cluster.
    pub machines: Vec<String>,
    /// The port for clients of each machine's first node, and of a proxy.
    pub port: u16,
    /// The memory that the nodes of one machine can take.
    pub memory_mib: u64,
}

impl BundleManifest {
    /// The machines whose records this one takes over, unless the cluster has got them back.
    pub fn replaced_machines(&self) -> impl Iterator<Item = &String> {
        let all = self.machine.iter().flat_map(|machine| &machine.replaces);
        all.filter(|old| !self.machines.contains(old))
    }
}

/// Why an archive is no bundle.
#[derive(Debug, thiserror::Error)]
pub enum BundleError {
    #[error("it is damaged, or no bundle of `ringctl setup`: {0}. Copy it again")]
    Damaged(String),
    #[error("it has the entry {0}, which belongs in no bundle")]
    Foreign(String),
    #[error("a newer release has written it, in format {0}: install that release first")]
    Newer(u64),
}

/// The files for one machine.
#[derive(Debug, PartialEq, Eq)]
pub struct Bundle {
    pub manifest: BundleManifest,
    /// The contents of all paths, including the manifest and the checksums.
    pub files: BTreeMap<&'static str, String>,
}

impl Bundle {
    /// Adds the manifest and the checksums to `files`.
    pub fn new(manifest: BundleManifest, mut files: BTreeMap<&'static str, String>) -> Self {
        files.insert(MANIFEST, serde_json::to_string_pretty(&manifest).expect("it is data") + "\n");
        files.insert(CHECKSUMS, checksums(&files));
        Self { manifest, files }
    }

    pub fn to_tar(&self) -> io::Result<Vec<u8>> {
        let mut archive = tar::Builder::new(Vec::new());
        for (path, text) in &self.files {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(mode_of(path));
            header.set_mtime(self.manifest.valid_from);
            header.set_uid(0);
            header.set_gid(0);
            header.set_username("root")?;
            header.set_groupname(if is_private(path) { SERVICE_USER } else { "root" })?;
            archive.append_data(&mut header, path, text.as_bytes())?;
        }
        archive.into_inner()
    }

    pub fn from_tar(bytes: &[u8]) -> Result<Self, BundleError> {
        let damaged = |reason: &str| BundleError::Damaged(reason.to_owned());
        // The errors of the library quote the archive, which has secrets.
        let entries = read_entries(bytes).map_err(|_| damaged("the archive cannot be read"))?;
        let manifest = entries.iter().find(|(path, _)| path == MANIFEST);
        let manifest = manifest.and_then(|(_, text)| serde_json::from_str(text.as_ref()?).ok());
        let manifest: serde_json::Value = manifest.ok_or_else(|| damaged("it has no manifest"))?;
        if let Some(format) = manifest["format"].as_u64().filter(|format| *format > FORMAT.into()) {
            return Err(BundleError::Newer(format));
        }
        let mut files = BTreeMap::new();
        for (path, text) in entries {
            let known = PUBLIC.into_iter().chain(PRIVATE).find(|known| *known == path);
            match known.zip(text) {
                Some((known, text)) if !files.contains_key(known) => files.insert(known, text),
                _ => return Err(BundleError::Foreign(path)),
            };
        }
        if files.get(CHECKSUMS) != Some(&checksums(&files)) {
            return Err(damaged("its files do not match their checksums"));
        }
        let manifest = serde_json::from_value(manifest);
        Ok(Self { manifest: manifest.map_err(|_| damaged("its manifest is invalid"))?, files })
    }
}

/// The path of each entry, and its text if it is a regular file.
fn read_entries(bytes: &[u8]) -> io::Result<Vec<(String, Option<String>)>> {
    let mut entries = vec![];
    for entry in tar::Archive::new(bytes).entries()? {
        let mut entry = entry?;
        let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let mut text = None;
        if entry.header().entry_type().is_file() {
            entry.read_to_string(text.insert(String::new()))?;
        }
        entries.push((path, text));
    }
    Ok(entries)
}

fn checksums(files: &BTreeMap<&str, String>) -> String {
    let covered = files.iter().filter(|(path, _)| **path != CHECKSUMS);
    covered.map(|(path, text)| checksum_line(path, text.as_bytes())).collect()
}

/// The line of the list of checksums for a file with these contents.
pub fn checksum_line(path: &str, contents: &[u8]) -> String {
    format!("{}  /{path}\n", hexadecimal(digest(&SHA256, contents).as_ref()))
}

pub fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Whether the file has a secret. It then belongs to the group [`SERVICE_USER`].
pub fn is_private(path: &str) -> bool {
    PRIVATE.contains(&path)
}

pub fn mode_of(path: &str) -> u32 {
    if is_private(path) { 0o640 } else { 0o644 }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// A bundle for the machine `a`.
    pub fn sample(generation: u64, files: &[(&'static str, &str)]) -> Bundle {
        let manifest = BundleManifest {
            format: FORMAT,
            setup: "1234".into(),
            generation,
            valid_from: 1_000_000,
            valid_until: 2_000_000,
            machine: Some(PlannedMachine::new("a", 1)),
            machines: vec!["a".into(), "b".into(), "c".into()],
            port: 11211,
            memory_mib: 1024,
        };
        Bundle::new(manifest, files.iter().map(|(path, text)| (*path, (*text).into())).collect())
    }

    #[test]
    fn damage_is_refused_or_changes_nothing_and_reveals_no_secret() {
        let bundle = sample(1, &[(SECRET, "swordfish\n"), (NODE_FLAGS[0], "OPTIONS=\n")]);
        let bytes = bundle.to_tar().unwrap();
        assert_eq!(Bundle::from_tar(&bytes).unwrap(), bundle);
        let mut refusals = 0;
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 4;
            for damaged in [&flipped[..], &bytes[..at], &bytes[at..]] {
                match Bundle::from_tar(damaged) {
                    Ok(read) => assert_eq!(read, bundle),
                    Err(error) => {
                        assert!(!error.to_string().contains("sword"), "{error}");
                        refusals += 1;
                    }
                }
            }
        }
        assert!(refusals > bytes.len());
    }

    #[test]
    fn a_bundle_of_0_7_0_opens() {
        let packed = include_bytes!("../../../../tests/released/cdd4f531/setup/d.tar.gz");
        let mut bytes = Vec::new();
        flate2::read::GzDecoder::new(&packed[..]).read_to_end(&mut bytes).unwrap();
        let bundle = Bundle::from_tar(&bytes).unwrap();
        assert_eq!(Vec::from_iter(bundle.manifest.replaced_machines()), ["c"]);
        assert_eq!(bundle.manifest.machines, ["a", "b", "d", "w"]);
        assert!(bundle.files[NODE_FLAGS[0]].contains("--client-hashing jump"));
    }

    #[test]
    fn other_paths_and_links_are_refused() {
        let foreign = sample(1, &[("etc/passwd", "")]).to_tar().unwrap();
        assert!(matches!(Bundle::from_tar(&foreign), Err(BundleError::Foreign(_))));
        let bytes = sample(1, &[]).to_tar().unwrap();
        let mut archive = tar::Builder::new(bytes[..bytes.len() - 1024].to_vec());
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Symlink);
        header.set_size(0);
        archive.append_link(&mut header, SECRET, "/etc/shadow").unwrap();
        let linking = archive.into_inner().unwrap();
        assert!(matches!(Bundle::from_tar(&linking), Err(BundleError::Foreign(_))));
    }
}
