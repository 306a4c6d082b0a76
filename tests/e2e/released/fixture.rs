//! Unpacks the files of a release, starts nodes at the time when they were written, and compares
//! records with the answers of the node that wrote them.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Output;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use flate2::read::GzDecoder;
use ringcache_test_support::text;
use serde_json::Value;

use crate::server::{Directory, Launch, Server};

pub const RELEASES: [&str; 7] =
    ["15589c2", "52dbbb8b", "b6559c46", "b9031d4c", "34908300", "bd6f15cd", "cdd4f531"];
/// The commits that wrote the folders `used-cache`.
pub const USED_RELEASES: [&str; 7] =
    ["15589c2", "52dbbb8b", "b6559c46", "b9031d4c", "c07891a6", "79c381c4", "cdd4f531"];
/// The length of a memory file before the hole at its end was cut off.
const MEMORY_FILE_BYTES: u64 = 40 << 30;
/// Clocks count whole seconds, and the release wrote its files shortly after it listed the records.
const SLACK_SECONDS: u64 = 5;

/// A private copy of one folder of `tests/released`.
pub struct Fixture {
    directory: Directory,
}

impl Fixture {
    pub fn unpack(release: &str, folder: &str) -> Self {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/released");
        let directory = Directory::create();
        for entry in fs::read_dir(root.join(release).join(folder)).expect("a folder of fixtures") {
            let path = entry.expect("a readable entry").path();
            let name = path.file_name().and_then(|name| name.to_str()).expect("UTF-8");
            let mut bytes = fs::read(&path).expect("a readable file");
            if name.ends_with(".gz") {
                let packed = std::mem::take(&mut bytes);
                GzDecoder::new(&packed[..]).read_to_end(&mut bytes).expect("gzip");
            }
            let copy = directory.path().join(name.trim_end_matches(".gz"));
            let copy = File::options().write(true).create_new(true).mode(0o600).open(copy);
            let mut copy = copy.expect("a writable directory");
            copy.write_all(&bytes).expect("a writable file");
            if name == "memory.gz" {
                copy.set_len(MEMORY_FILE_BYTES).expect("a sparse file");
            }
        }
        let fixture = Self { directory };
        if let Ok(catalog) = fs::read(fixture.path("catalog")) {
            let (length, catalog) = catalog.split_first_chunk().expect("a length");
            fixture.patch("memory", MEMORY_FILE_BYTES as usize, catalog);
            let memory = File::options().write(true).open(fixture.path("memory"));
            memory.and_then(|it| it.set_len(u64::from_le_bytes(*length))).expect("a sparse file");
        }
        fixture
    }

    pub fn path(&self, name: &str) -> String {
        self.directory.path().join(name).to_str().expect("UTF-8").to_owned()
    }

    pub fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.path(name)).expect("a file of the fixture")
    }

    /// Overwrites bytes of a file.
    pub fn patch(&self, name: &str, at: usize, bytes: &[u8]) {
        let file = File::options().write(true).open(self.path(name)).expect("a writable file");
        std::os::unix::fs::FileExt::write_all_at(&file, bytes, at as u64).expect("a writable file");
    }

    /// Reads a list of records.
    pub fn records(&self, name: &str) -> Records {
        let list = text(&self.read(name));
        let (time, lines) = list.split_once('\n').expect("the first line is the time");
        let lines = lines.lines().map(|line| line.split(' ').map(str::to_owned).collect());
        Records { time: time.parse().expect("Unix time"), lines: lines.collect() }
    }
}

/// The answers of a released node for every key that it ever had.
pub struct Records {
    /// The Unix time of the answers.
    pub time: u64,
    /// The key; if it was present also flags, CAS unique, time to live, length and value pattern.
    lines: Vec<Vec<String>>,
}

impl Records {
    /// The number of keys that were present.
    pub fn present(&self) -> u64 {
        self.lines.iter().filter(|line| line.len() > 1).count() as u64
    }

    /// Checks value, flags, CAS unique and expiry of every record, and that there is no other.
    #[track_caller]
    pub fn assert_in(&self, node: &PastNode, case: &str) {
        let (mut connection, mut present) = (node.server.connect(), 0);
        // A replica's files can be a second older than the list of its primary.
        let passed = node.time.saturating_sub(self.time);
        for line in &self.lines {
            let (key, reply) = (&line[0], connection.ask(&format!("mg {} v f c t u", line[0])));
            let ttl = line.get(3).and_then(|ttl| ttl.parse::<u64>().ok());
            if line.len() == 1 || ttl.is_some_and(|ttl| ttl <= passed) {
                assert_eq!(reply, "EN", "{case}: {key}");
                continue;
            }
            let [_, flags, cas, _, length, pattern] = &line[..] else { panic!("{line:?}") };
            let (head, left) = reply.split_once(" t").unwrap_or((&reply, ""));
            assert_eq!(head, format!("VA {length} f{flags} c{cas}"), "{case}: {key}");
            let slack = node.started.elapsed().as_secs() + SLACK_SECONDS;
            let is_right = match (ttl, left.parse::<u64>()) {
                (Some(ttl), Ok(left)) => left.abs_diff(ttl - passed) <= slack,
                (ttl, _) => ttl.is_none() && left == "-1",
            };
            assert!(is_right, "{case}: {key} has {left} seconds left of {ttl:?}");
            let length: usize = length.parse().expect("a length");
            let repeated = pattern.repeat(length / pattern.len().max(1) + 1);
            let value = [&repeated.as_bytes()[..length], b"\r\n"].concat();
            assert!(connection.receive(value.len()) == value, "{case}: the value of {key}");
            present += 1;
        }
        if passed == 0 {
            assert_eq!(node.server.stat_number("curr_items"), present, "{case}");
        }
    }
}

/// A node whose clock is set back, so that the records of a fixture never expire.
pub struct PastNode {
    pub server: Server,
    time: u64,
    /// When the clock of the first node on these files showed `time`.
    pub started: Instant,
}

impl PastNode {
    /// Starts a node whose clock shows this Unix time.
    pub fn start(time: u64, flags: &[&str]) -> Self {
        let started = Instant::now();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs();
        let launch = Launch::ringcached(&[&["-v", "-o", "relaxed_privileges"], flags].concat());
        let clock_ahead = time.cast_signed() - now.cast_signed();
        Self { server: Server::start(Launch { clock_ahead, ..launch }), time, started }
    }

    pub fn ringctl(&self, arguments: &[&str]) -> Output {
        self.server.ringctl(&[&["--json"], arguments].concat())
    }

    /// The result of a command of `ringctl`, which must succeed.
    #[track_caller]
    pub fn result(&self, arguments: &[&str]) -> Value {
        let output = self.ringctl(arguments);
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        serde_json::from_slice(&output.stdout).expect("JSON")
    }

    /// Stops the node so that it saves its records, and returns when it had started.
    pub fn save(mut self) -> Instant {
        self.server.signal("USR1");
        assert!(self.server.wait().success(), "{}", self.server.stderr());
        self.started
    }
}
