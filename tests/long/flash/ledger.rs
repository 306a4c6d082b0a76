//! Nodes with a flash file, and the records that they must have.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;

use ringcache_test_support::text;

use crate::server::{Directory, Server};
use crate::wait::await_value;

/// Twice as many as fit into the memory of a node.
pub const RECORDS: u64 = 12_000;
const KEYS_PER_GET: usize = 50;

/// A directory for a flash file.
pub struct FlashFile {
    pub path: PathBuf,
    pub size: &'static str,
    _directory: Directory,
}

impl FlashFile {
    pub fn new() -> Self {
        Self::of_size("64m")
    }

    pub fn of_size(size: &'static str) -> Self {
        let directory = Directory::create();
        Self { path: directory.path().join("flash"), size, _directory: directory }
    }

    /// The path of another file in the directory.
    pub fn beside(&self, name: &str) -> String {
        self.path.with_file_name(name).to_str().expect("UTF-8").to_owned()
    }

    /// The flags of a node that waits for a busy disk, and leaves fetched records on flash.
    pub fn flags(&self, more: &[&str]) -> Vec<String> {
        let options = format!("ext_path={}:{},ext_recache_rate=0", self.path.display(), self.size);
        let own = ["-v", "-m", "8", "-t", "2", "--flash-wait-ms", "10000", "-o", &options];
        own.iter().chain(more).map(|flag| (*flag).to_owned()).collect()
    }

    pub fn start(&self, more: &[&str]) -> Server {
        Server::ringcached(&borrowed(&self.flags(more)))
    }
}

pub fn borrowed(flags: &[String]) -> Vec<&str> {
    flags.iter().map(String::as_str).collect()
}

/// The value of each key, or `None` if it must be absent. A key's flags are its number.
#[derive(Default)]
pub struct Ledger(BTreeMap<u64, Option<String>>);

impl Ledger {
    /// Stores [`RECORDS`] records, and checks that many are on flash.
    pub fn filled(server: &Server) -> Self {
        let mut ledger = Self::default();
        ledger.fill(server, 0..RECORDS);
        // While the disk is busy, the last writes use the overdraft, which is half of this `-m`.
        let limit = server.stat_number("limit_maxbytes");
        await_value(|| server.stat_number("bytes"), |bytes| *bytes <= limit);
        assert!(server.stat_number("extstore_objects_used") > RECORDS / 3, "{}", server.stderr());
        ledger
    }

    /// The records that [`Ledger::fill`] stores.
    pub fn of(keys: Range<u64>) -> Self {
        Self(keys.map(|key| (key, Some(value(key, 0)))).collect())
    }

    pub fn absent(keys: Range<u64>) -> Self {
        Self(keys.map(|key| (key, None)).collect())
    }

    pub fn fill(&mut self, server: &Server, keys: Range<u64>) {
        let commands = keys.map(|key| self.set(key, value(key, 0))).collect();
        send(server, commands);
    }

    fn set(&mut self, key: u64, value: String) -> String {
        let command = format!("set key{key} {key} 0 {} noreply\r\n{value}\r\n", value.len());
        self.0.insert(key, Some(value));
        command
    }

    /// Sends each kind of write to some of the keys.
    pub fn change(&mut self, server: &Server, round: u64) {
        let keys: Vec<u64> = self.0.keys().copied().collect();
        let mut commands = String::new();
        for key in keys {
            let old = self.0.get_mut(&key).expect("a listed key");
            commands += &match ((key + round) % 40, &mut *old) {
                (0, _) => self.set(key, value(key, round + 1)),
                (1, _) => {
                    old.take().map_or_else(String::new, |_| format!("delete key{key} noreply\r\n"))
                }
                (2, Some(value)) => {
                    *value += "end";
                    format!("append key{key} 0 0 3 noreply\r\nend\r\n")
                }
                (3, Some(_)) => format!("add key{key} 0 0 3 noreply\r\nnew\r\n"),
                (4, _) => format!("touch key{key} 5000 noreply\r\n"),
                _ => String::new(),
            };
        }
        send(server, commands);
    }

    /// Checks that the node has exactly these records.
    #[track_caller]
    pub fn check(&self, server: &Server) {
        self.check_values(server);
        assert_eq!(server.stat_number("curr_items"), self.len());
    }

    #[track_caller]
    pub fn check_values(&self, server: &Server) {
        assert_eq!(self.count_held(server), self.len(), "{}", server.stderr());
    }

    pub fn len(&self) -> u64 {
        self.0.values().flatten().count() as u64
    }

    /// The number of records that the node returns. Panics if one of them is wrong.
    #[track_caller]
    pub fn count_held(&self, server: &Server) -> u64 {
        let (mut connection, mut held) = (server.connect(), 0);
        for keys in self.0.keys().collect::<Vec<_>>().chunks(KEYS_PER_GET) {
            let keys: String = keys.iter().map(|key| format!(" key{key}")).collect();
            connection.send(format!("get{keys}\r\n"));
            let reply = text(&connection.receive_until(b"END\r\n"));
            for &[head, value] in reply.lines().collect::<Vec<_>>().as_chunks().0 {
                let key: u64 = head.split(' ').nth(2).expect("flags").parse().expect("a key");
                assert!(head.starts_with(&format!("VALUE key{key} ")), "{head}");
                assert_eq!(self.0[&key].as_deref(), Some(value), "key{key}");
                held += 1;
            }
        }
        held
    }
}

/// About 600 to 1,600 bytes, and rarely much more.
fn value(key: u64, round: u64) -> String {
    let bytes = if key % 2_000 == 7 { 150_000 } else { 600 + key * 7 % 1_000 };
    let part = format!("{key}.{round}/");
    part.repeat(bytes as usize / part.len())
}

fn send(server: &Server, commands: String) {
    let mut connection = server.connect();
    connection.send(commands);
    assert_eq!(connection.ask("mn"), "MN");
}
