//! Checks the invariants of section 2, which must hold despite any faults of machines, clocks,
//! disks and the network.

use std::collections::BTreeMap;
use std::sync::Arc;

use ringcache_cluster::{FormatRange, GroupId, Settings, Topology, Transfer, WithoutMajority};

use crate::data::SLOTS_WITH_KEY;
use crate::trace::describe;
use crate::world::World;

/// The versions of a key that reads are checked against.
#[derive(Clone, Copy, Default)]
struct KeyHistory {
    /// Newest version that was confirmed to be replicated.
    replicated: u64,
    /// Versions up to this one were lost together with a whole group.
    given_up: u64,
}

pub struct Oracle {
    has_leases: bool,
    /// Set if only one seed is run.
    prints_changes: bool,
    committed: BTreeMap<u64, Arc<Topology>>,
    /// The last epoch in which a group with this number was removed. Numbers are used again.
    removed: BTreeMap<GroupId, u64>,
    keys: [KeyHistory; SLOTS_WITH_KEY.len()],
    last_version: u64,
    pub writes: usize,
    pub failovers: usize,
    pub moves: usize,
    pub cancelled_moves: usize,
}

impl Oracle {
    pub fn new(settings: &Settings) -> Self {
        Self {
            has_leases: settings.without_majority == WithoutMajority::Stop,
            prints_changes: std::env::var(crate::SINGLE_SEED).is_ok(),
            committed: BTreeMap::new(),
            removed: BTreeMap::new(),
            keys: Default::default(),
            last_version: 0,
            writes: 0,
            failovers: 0,
            moves: 0,
            cancelled_moves: 0,
        }
    }

    pub fn newest(&self) -> Option<&Arc<Topology>> {
        self.committed.values().next_back()
    }

    /// Checks that each epoch has only one topology, and that it is valid.
    pub fn note_topology(&mut self, topology: &Arc<Topology>, now: u64) {
        if let Some(known) = self.committed.get(&topology.epoch) {
            assert!(
                Arc::ptr_eq(known, topology) || known == topology,
                "two topologies for epoch {}",
                topology.epoch
            );
            return;
        }
        assert_eq!(topology.check(), Ok(()), "epoch {}", topology.epoch);
        assert!(
            Topology::decode(&topology.encode(), FormatRange::KNOWN).as_ref() == Ok(topology),
            "the encoding changes the topology"
        );
        if let Some(last) = self.committed.get(&(topology.epoch - 1)) {
            for (key, history) in self.keys.iter_mut().enumerate() {
                let slot = SLOTS_WITH_KEY[key];
                if last.owner(slot).is_some() && topology.owner(slot).is_none() {
                    *history = KeyHistory { replicated: 0, given_up: self.last_version };
                }
            }
            let gone = last.groups.iter().filter(|group| topology.group(group.id).is_none());
            self.removed.extend(gone.map(|group| (group.id, topology.epoch)));
            let promoted = |group: &&ringcache_cluster::Group| {
                last.group(group.id).is_some_and(|old| old.primary != group.primary)
            };
            self.failovers += topology.groups.iter().filter(promoted).count();
            for ended in last.handovers.iter().filter(|old| !topology.handovers.contains(old)) {
                if let Transfer::Slots { range, source: Some(_), target, .. } = ended.transfer {
                    let is_done = topology.slots.owner(range.first) == Some(target);
                    self.moves += usize::from(is_done);
                    self.cancelled_moves += usize::from(!is_done);
                }
            }
        }
        if self.prints_changes {
            println!("{now} ms, epoch {}: {}", topology.epoch, describe(self.newest(), topology));
        }
        self.committed.insert(topology.epoch, topology.clone());
    }
}

impl World {
    /// A client writes to and reads from each node that may answer for a key: once now, and once
    /// with a request that is executed in the next tick.
    pub fn use_key(&mut self, key: usize) {
        for at in self.owners(key) {
            if self.machines[at].suspended_until > self.now {
                continue;
            }
            self.read_and_write(at, key);
            self.machines[at].process.as_mut().expect("an owner is alive").queued.push(key);
        }
    }

    /// A fence or the end of the lease may have come since these requests were accepted.
    pub fn execute_queued(&mut self, at: usize) {
        while let Some(key) = self.machines[at].process.as_mut().and_then(|own| own.queued.pop()) {
            if self.machines[at].serves(key, self.now) {
                self.read_and_write(at, key);
            }
        }
    }

    fn read_and_write(&mut self, at: usize, key: usize) {
        self.check_read(at, key);
        self.oracle.last_version += 1;
        self.oracle.writes += 1;
        let process = self.machines[at].process.as_mut().expect("an owner is alive");
        process.data.write(key, self.oracle.last_version);
    }

    /// Whether the guarantees hold for what this node answers. Without leases, a node that was
    /// replaced serves until it learns of it.
    fn guarantees_apply(&self, at: usize) -> bool {
        let process = self.machines[at].process.as_ref();
        let epoch =
            process.and_then(|process| process.node.topology()).map(|topology| topology.epoch);
        self.oracle.has_leases || epoch == self.oracle.newest().map(|topology| topology.epoch)
    }

    fn check_read(&self, at: usize, key: usize) {
        let history = self.oracle.keys[key];
        let version =
            self.machines[at].process.as_ref().map_or(0, |process| process.data.read(key));
        if self.guarantees_apply(at) {
            assert!(
                version >= history.replicated,
                "machine {at} lost version {} of key {key}",
                history.replicated
            );
            assert!(
                version == 0 || version > history.given_up,
                "version {version} of key {key} has come back"
            );
        }
    }

    /// Notes the writes that are safe from now on. In `semi-sync` mode, clients get their answers
    /// now.
    pub fn record_replicated(&mut self, at: usize) {
        let Some(process) = self.machines[at].process.as_mut() else { return };
        let Some(group) =
            process.node.topology().and_then(|topology| topology.group_of(process.id))
        else {
            return;
        };
        let (id, term) = (group.id, group.term);
        let replicated = process.data.take_replicated(&process.node);
        // Without leases, a group that was given up may not know it yet.
        if self.oracle.removed.get(&id).is_some_and(|epoch| *epoch > term) {
            return;
        }
        for write in replicated {
            let owner =
                self.oracle.newest().and_then(|topology| topology.owner(SLOTS_WITH_KEY[write.key]));
            if owner.is_some_and(|owner| owner.id == id && owner.term >= term) {
                let history = &mut self.oracle.keys[write.key];
                history.replicated = history.replicated.max(write.version);
            }
        }
    }

    /// Checks that at most one node serves a slot, for the keys that a machine has begun to serve
    /// since its last event.
    pub fn check(&mut self, at: usize) {
        for key in 0..SLOTS_WITH_KEY.len() {
            let serves = self.machines[at].serves(key, self.now);
            if serves && !self.machines[at].served[key] {
                let owners: Vec<usize> =
                    self.owners(key).into_iter().filter(|at| self.guarantees_apply(*at)).collect();
                assert!(
                    owners.len() <= 1,
                    "machines {owners:?} serve key {key} at {} ms",
                    self.now / 1_000
                );
            }
            self.machines[at].served[key] = serves;
        }
    }
}
