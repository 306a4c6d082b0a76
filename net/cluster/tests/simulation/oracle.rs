//! Checks the invariants of section 2, which must hold despite any faults of machines, clocks,
//! disks and the network.

use std::collections::BTreeMap;
use std::sync::Arc;

use ringcache_cluster::{
    FormatRange, GroupId, Settings, SlotRange, Topology, Transfer, WithoutMajority,
};

use crate::machine::{MS, Process};
use crate::records::{SLOTS_WITH_KEY, keys_in};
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
    pub prints_changes: bool,
    committed: BTreeMap<u64, Arc<Topology>>,
    /// The last epoch in which a group with this number was removed. Numbers are used again.
    removed: BTreeMap<GroupId, u64>,
    keys: [KeyHistory; SLOTS_WITH_KEY.len()],
    last_version: u64,
    /// The last version of each key that any node has written.
    pub written: [u64; SLOTS_WITH_KEY.len()],
    /// Claims that were accepted.
    pub resumed: usize,
    pub writes: usize,
    /// Reads at a replaced primary that have missed a replicated write, which `serve` mode allows.
    pub stale_reads: usize,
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
            written: Default::default(),
            resumed: 0,
            writes: 0,
            stale_reads: 0,
            failovers: 0,
            moves: 0,
            cancelled_moves: 0,
        }
    }

    /// The committed topologies, oldest first.
    pub fn history(&self) -> impl DoubleEndedIterator<Item = &Arc<Topology>> {
        self.committed.values()
    }

    pub fn newest(&self) -> Option<&Arc<Topology>> {
        self.committed.values().next_back()
    }

    /// The newest version of a key that a client may rely on.
    pub fn replicated(&self, key: usize) -> u64 {
        self.keys[key].replicated
    }

    /// Checks that each epoch has only one topology, and that it is valid.
    fn note_topology(&mut self, topology: &Arc<Topology>, now: u64) {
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
            let new = topology.nodes.iter().filter(|node| last.node(node.id).is_none());
            self.resumed += new.filter(|node| node.fields.resumed().is_some()).count();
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
    /// A hand-over is planned, so it must not even lose writes that were not replicated before.
    pub fn note_topology(&mut self, topology: &Arc<Topology>) {
        let last = self.oracle.newest().filter(|last| last.epoch + 1 == topology.epoch).cloned();
        for (last, handover) in last.iter().flat_map(|it| it.handovers.iter().map(move |h| (it, h)))
        {
            let (group, slots) = match handover.transfer {
                Transfer::Slots { range, source: Some(source), target, .. }
                    if topology.slots.owner(range.first) == Some(target) =>
                {
                    (source, range)
                }
                Transfer::Role { group, target } if topology.led_by(target).is_some() => {
                    (group, SlotRange::ALL)
                }
                _ => continue,
            };
            let source = last.group(group).expect("it hands over").primary;
            let machine = self.machine_of(source).filter(|_| last.is_up(source));
            let Some(process) = machine.and_then(|at| self.machines[at].process.as_ref()) else {
                continue;
            };
            for key in
                keys_in(slots).filter(|k| last.slots.owner(SLOTS_WITH_KEY[*k]) == Some(group))
            {
                let history = &mut self.oracle.keys[key];
                history.replicated = history.replicated.max(process.records.versions[key]);
            }
        }
        last.iter().for_each(|last| self.check_losses(last, topology));
        last.iter().for_each(|last| self.check_returns(last, topology));
        self.oracle.note_topology(topology, self.now / MS);
    }

    /// A client writes to and reads from each node that may answer for a key: once now, and once
    /// with a request that another worker executes later.
    pub fn use_key(&mut self, key: usize) {
        for at in self.owners(key) {
            if self.machines[at].has_running_workers(self.now) {
                let process = self.machines[at].process.as_mut().expect("an owner is alive");
                let epoch = process.epoch();
                process.queued.push((key, epoch));
                self.read_and_write(at, key, epoch);
            }
        }
    }

    /// A fence may have come since these requests were accepted. The worker checks only the lease
    /// again, and that the node is still a primary.
    pub fn execute_queued(&mut self, at: usize) {
        self.execute_queued_locks(at);
        let now = self.machines[at].clock(self.now);
        let process = self.machines[at].process.as_mut().expect("it has workers");
        let queued = std::mem::take(&mut process.queued);
        if process.has_lease(now) && process.records.rule.replicas.is_some() {
            queued.into_iter().for_each(|(key, epoch)| self.read_and_write(at, key, epoch));
        }
    }

    /// `epoch` is that of the node when it accepted the request.
    pub fn read_and_write(&mut self, at: usize, key: usize, epoch: u64) {
        let (now, is_guaranteed) =
            (self.machines[at].clock(self.now), self.guarantees_apply(epoch));
        let records = &mut self.machines[at].process.as_mut().expect("an owner is alive").records;
        let (KeyHistory { replicated, given_up }, version) =
            (self.oracle.keys[key], records.versions[key]);
        if is_guaranteed {
            assert!(version >= replicated, "machine {at} lost version {replicated} of key {key}");
            assert!(version == 0 || version > given_up, "version {version} of key {key} is back");
        }
        self.oracle.stale_reads += usize::from(version < replicated);
        if records.rule.refuses {
            return;
        }
        self.oracle.last_version += 1;
        self.oracle.writes += 1;
        self.oracle.written[key] = self.oracle.last_version;
        records.write(key, self.oracle.last_version, now);
    }

    /// Whether the guarantees hold for the answers of a node with this epoch. Without leases, a
    /// node that was replaced serves until it learns of it.
    pub fn guarantees_apply(&self, epoch: u64) -> bool {
        self.oracle.has_leases || self.oracle.newest().is_some_and(|newest| newest.epoch == epoch)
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
        for request in process.records.take_replicated_locks() {
            self.lock_oracle.acknowledge(request, self.now);
        }
        let replicated = process.records.take_replicated();
        for write in &replicated {
            let copies = process.records.copies(write);
            let needed = usize::from(self.options.settings.min_replicas);
            assert!(copies >= needed, "machine {at} confirms a write with {copies} copies");
        }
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
                let epoch =
                    |at: &usize| self.machines[*at].process.as_ref().map_or(0, Process::epoch);
                let mut owners = self.owners(key);
                owners.retain(|at| self.guarantees_apply(epoch(at)));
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
