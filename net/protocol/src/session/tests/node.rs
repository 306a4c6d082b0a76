//! A test double for the node, with the state that commands can query or change.

use std::cell::{Cell, RefCell};

use ringcache_engine::{Engine, Now};

use crate::counters::CommandCounters;
use crate::node_control::{ClockChange, DelayedReply, Misuse, NodeControl, SessionId};
use crate::options::SessionOptions;
use crate::sampler::RequestSampler;
use crate::shared::SharedState;
use crate::tuning::Tuning;

/// Memory of the simulated machine in bytes, which limits `cache_memlimit`.
const MACHINE_BYTES: u64 = 1 << 40;

pub struct TestNode {
    pub shared: SharedState,
    pub counters: CommandCounters,
    pub sampler: RequestSampler,
    pub stopping: Cell<bool>,
    pub verbosity: Cell<u8>,
    /// Users and their passwords.
    pub users: RefCell<Vec<(&'static str, &'static str)>>,
    clock: RefCell<Vec<ClockChange>>,
    engine: Engine,
}

impl TestNode {
    pub fn new(options: SessionOptions, shards: u16, engine: Engine) -> Self {
        Self {
            shared: SharedState::new(options, shards, Tuning::default()),
            counters: CommandCounters::default(),
            sampler: RequestSampler::new(
                Default::default(),
                crate::sampler::AccessFeed::new(1).0.into(),
                1024,
                0,
            ),
            stopping: Cell::default(),
            verbosity: Cell::default(),
            users: RefCell::default(),
            clock: RefCell::default(),
            engine,
        }
    }

    /// All settings that clients cannot change with `--disable-admin`.
    fn settings(&self) -> Vec<(String, String)> {
        let tuning = self.shared.tuning();
        let mut lines = vec![
            ("maxbytes".to_owned(), self.engine.memory_limit().to_string()),
            ("verbosity".to_owned(), self.verbosity.get().to_string()),
            ("detail_enabled".to_owned(), self.shared.observers.counts_prefixes().to_string()),
            ("clock".to_owned(), format!("{:?}", self.clock.borrow())),
        ];
        lines.extend(tuning.all().map(|(name, value)| (name.to_owned(), value.to_owned())));
        lines
    }
}

impl NodeControl for TestNode {
    fn write_stats(&self, args: &[u8], _now: Now, out: &mut Vec<u8>) -> bool {
        let lines = match args {
            b"" => vec![("cmd_get".to_owned(), self.counters.cmd_get.value().to_string())],
            b"settings" => self.settings(),
            b"items" | b"slabs" => vec![("1:chunk_size".to_owned(), "100".to_owned())],
            _ => return false,
        };
        for (name, value) in lines {
            out.extend_from_slice(format!("STAT {name} {value}\r\n").as_bytes());
        }
        out.extend_from_slice(b"END\r\n");
        true
    }

    fn reset_stats(&self) {
        self.counters.cmd_set.set(0);
    }

    fn set_verbosity(&self, level: u8) {
        self.verbosity.set(level);
    }

    fn memory_limit(&self) -> u64 {
        self.engine.memory_limit()
    }

    fn set_memory_limit(&self, bytes: u64) -> bool {
        bytes <= MACHINE_BYTES && self.engine.set_memory_limit(bytes)
    }

    fn reload_certificates(&self, _worker: u16, _session_id: SessionId) -> DelayedReply {
        let reply = DelayedReply::default();
        reply.complete("OK".to_owned());
        reply
    }

    fn change_clock(&self, change: ClockChange) {
        self.clock.borrow_mut().push(change);
    }

    fn shut_down(&self, _keeps_memory: bool) {
        self.stopping.set(true);
    }

    fn verify_password(&self, user: &[u8], password: &[u8]) -> bool {
        let users = self.users.borrow();
        users.iter().any(|(name, secret)| (name.as_bytes(), secret.as_bytes()) == (user, password))
    }

    fn log_misuse(&self, _session_id: SessionId, _now: Now, _misuse: Misuse<'_>) {}

    fn socket(&self, _worker: u16, _session_id: SessionId) -> i32 {
        0
    }
}
