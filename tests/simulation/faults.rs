//! Injects faults into a run, and simulates the operator who reacts with promotions and `ringctl
//! replicate`.

use std::sync::mpsc;
use std::time::Duration;

use ringcache_engine::{KeyHash, Now, Version};
use ringcache_replication::guarantee::AckMode;
use ringcache_replication::history::OnNewHistory;
use ringcache_replication::role::Role;
use ringcache_replication::roles::RoleCommand;

use crate::clients::PendingWrite;
use crate::event_counts::Event;
use crate::network::Fault;
use crate::node::{LINK_TIMEOUT, Node};
use crate::world::World;

/// Duration of a step during a failover.
const QUIET_STEP: Duration = Duration::from_millis(5);

/// Steps until the operator notices that a primary has restarted without records.
const EMPTY_STEPS: u32 = 60;

/// Maximum number of steps to wait for the start of a full copy.
const COPY_STEPS: u32 = 20;

/// Duration of a step while a replica is isolated. It is below the timeout of a link.
const LONG_STEP: Duration = Duration::from_millis(100);
const LONG_STEPS: u32 = 50;

/// An operator's command to replicate another node, whose reply is pending.
pub struct PendingCommand {
    source: usize,
    reply: mpsc::Receiver<Result<String, String>>,
}

impl World {
    /// Injects a random fault.
    pub fn inject_fault(&mut self) {
        let fault = Fault::ALL[self.random.below(Fault::ALL.len() as u64) as usize];
        self.log_event(|| format!("{fault:?}"));
        let is_injected = match fault {
            Fault::NetworkSplit => self.separate(),
            Fault::ReplicaCrash => self.crash_replica(),
            Fault::Failover => self.fail_over(false),
            Fault::Demotion => self.fail_over(true),
            Fault::EmptyPrimary if self.random.one_in(3) => self.empty_primary(),
            Fault::EmptyPrimary => false,
            Fault::Pause => self.pause(),
            Fault::ClockJump => self.jump_clock(),
            // The network counts these itself.
            _ => {
                self.network.apply_fault(fault, self.at);
                false
            }
        };
        if is_injected {
            self.report.counts.record_fault(fault);
        }
    }

    fn any_node(&mut self) -> usize {
        self.random.below(self.nodes.len() as u64) as usize
    }

    fn separate(&mut self) -> bool {
        if self.random.one_in(4) {
            return self.isolate_replica();
        }
        let (one, other) = (self.any_node(), self.any_node());
        let duration = Duration::from_millis(20 + self.random.below(900));
        self.network.separate([one, other], self.at + duration);
        one != other
    }

    /// Disconnects a replica for 5 seconds, so that some records expire before it receives them.
    fn isolate_replica(&mut self) -> bool {
        let index = self.any_node();
        if index == self.primary {
            return false;
        }
        let until = self.at + LONG_STEP * LONG_STEPS;
        (0..self.nodes.len()).for_each(|other| self.network.separate([index, other], until));
        for _ in 0..LONG_STEPS {
            self.step(LONG_STEP);
            self.write();
            self.write();
        }
        true
    }

    fn pause(&mut self) -> bool {
        let index = self.any_node();
        self.nodes[index].paused_until =
            self.at + LINK_TIMEOUT + Duration::from_millis(self.random.below(300));
        true
    }

    fn jump_clock(&mut self) -> bool {
        let index = self.any_node();
        self.nodes[index].skew_millis = self.random.below(6_001) as i64 - 3_000;
        self.oracle.skew_seconds = 8;
        true
    }

    /// Restarts a node, which loses its memory and its links.
    fn restart(&mut self, index: usize, source: Option<usize>) {
        let node = &mut self.nodes[index];
        node.report(&mut self.report.counts);
        self.network.cut_all(index);
        let (config, skew_millis) = (node.config, node.skew_millis);
        *node = Node::start(config, source, &mut self.random);
        node.skew_millis = skew_millis;
        self.commands[index] = None;
        self.write_history.forget(index);
        self.log_event(|| {
            format!("node {index} restarts without records, with the source {source:?}")
        });
    }

    /// Occasionally upgrades a node.
    pub fn upgrade_some(&mut self) {
        let Some(upgrades) = &mut self.upgrades else { return };
        let index = upgrades.below(self.nodes.len() as u64) as usize;
        if upgrades.one_in(25) && self.nodes[index].paused_until <= self.at {
            self.upgrade(index);
        }
    }

    /// Stops a node gracefully, and restarts it with its memory. A primary first waits up to 20
    /// steps for its replicas.
    pub fn upgrade(&mut self, index: usize) {
        (0..20).find(|_| {
            self.step(QUIET_STEP);
            index != self.primary || self.is_in_sync()
        });
        let (wall, at) = (self.wall(), self.at);
        let node = self.nodes.remove(index);
        node.report(&mut self.report.counts);
        let source = (node.role() == Role::Replica).then_some(self.primary);
        let (config, skew_millis, moment) = (node.config, node.skew_millis, node.moment(wall, at));
        let saved = node.stop(moment, &mut self.network);
        self.network.cut_all(index);
        let (followed, followed_shards) = (saved.state.history, saved.state.offsets.len());
        let line =
            format!("node {index} restarts with the source {source:?} and {:?}", saved.state);
        self.log_event(|| line);
        let mut node = Node::start_from(config, source, Some(saved), moment.now, &mut self.random);
        node.skew_millis = skew_millis;
        self.nodes.insert(index, node);
        self.report.counts.record(Event::Upgrade);
        let histories = self.nodes[self.primary].replication.histories().clone();
        let is_known = histories.current == followed
            || histories.former.is_some_and(|former| former.history == followed);
        if source.is_some() && followed_shards != self.nodes[self.primary].workers.len() {
            // The operator cannot compare them with positions in the shards of this primary.
            self.nodes[index].forget_positions();
        }
        if source.is_some() && !is_known {
            // Its positions belong to a history that the operator has discarded.
            self.nodes[index].forget_positions();
            if histories.began_empty {
                // Before it stopped, it had not connected to its new source. The permission to
                // replace its records is lost with the restart.
                self.command_follow(index, self.primary);
            }
        }
    }

    fn crash_replica(&mut self) -> bool {
        let index = self.any_node();
        if index == self.primary {
            return false;
        }
        // The writes that the replica had acknowledged are lost.
        self.oracle.forget_guarantees();
        self.restart(index, Some(self.primary));
        if self.random.one_in(3) {
            self.promote_too_early(index);
        }
        true
    }

    /// Interrupts a full copy, and tries to promote its replica.
    fn promote_too_early(&mut self, index: usize) {
        let is_copying = |node: &Node| {
            let mut positions = node.workers.iter().flat_map(|worker| &worker.positions);
            positions.any(|(_, position)| *position == Version::ZERO)
        };
        let begins = (0..COPY_STEPS).any(|_| {
            self.step(Duration::from_millis(1));
            is_copying(&self.nodes[index])
        });
        if !begins {
            return;
        }
        self.network.separate([index, self.primary], self.at + LINK_TIMEOUT);
        self.network.cut_all(index);
        (0..3).for_each(|_| self.step(QUIET_STEP));
        let state = self.nodes[index].state();
        if state.offsets.iter().any(|offset| offset.position == Version::ZERO) {
            self.report.counts.record(Event::PromotionRefused);
            assert!(!self.promote(index, false), "a replica with an incomplete copy was promoted");
            if self.random.one_in(4) {
                // The operator forces the promotion. Later replies of the primary guarantee
                // nothing.
                self.issued.fill_with(|| PendingWrite::Other);
                self.take_over(index, &self.acknowledged_positions(index), None);
            }
        }
    }

    /// Restarts the primary without records, and writes to it. Replicas that keep their records
    /// wait for the operator, who promotes the best of them or discards the records.
    fn empty_primary(&mut self) -> bool {
        let former = self.primary;
        let best = self.most_advanced().map(|best| (best, self.acknowledged_positions(best)));
        self.restart(former, None);
        let before = self.oracle.reset();
        self.write_history.reset();
        if self.nodes[former].config.on_new_history == OnNewHistory::Copy {
            self.forget_history();
            return true;
        }
        let issued = self.issued.len();
        for _ in 0..EMPTY_STEPS {
            self.step(QUIET_STEP);
            self.write();
        }
        match best {
            Some((best, known)) if !self.random.one_in(4) => {
                self.report.counts.record(Event::RecordsKept);
                self.oracle.restore(&before);
                self.issued[issued..].fill_with(|| PendingWrite::Other);
                self.take_over(best, &known, None);
            }
            _ => {
                self.report.counts.record(Event::RecordsDiscarded);
                self.forget_history();
                (0..self.nodes.len())
                    .filter(|index| *index != former)
                    .for_each(|index| self.command_follow(index, former));
            }
        }
        true
    }

    /// Forgets the deletes and positions from before the primary restarted without records.
    fn forget_history(&mut self) {
        self.oracle.forget_deletes();
        self.promoted_at = vec![Version(1); self.promoted_at.len()];
    }

    /// The replica whose lowest position is the highest.
    fn most_advanced(&self) -> Option<usize> {
        let shards = usize::from(self.nodes[self.primary].config.shards);
        let is_replica = |index: &usize| *index != self.primary && self.commands[*index].is_none();
        let replicas = (0..self.nodes.len()).filter(is_replica);
        let replicas = replicas.map(|index| (index, self.nodes[index].positions(shards)));
        let covers = |mine: &[Version], theirs: &[Version]| {
            mine.iter().zip(theirs).all(|(mine, theirs)| theirs <= mine)
        };
        let lowest = |(_, positions): &(usize, Vec<Version>)| positions.iter().min().copied();
        let (index, positions) = replicas.max_by_key(lowest)?;
        // A replica that has never caught up with the primary may lack records from before its
        // promotion.
        (covers(&positions, &self.promoted_at) && self.nodes[index].paused_until <= self.at)
            .then_some(index)
    }

    /// Promotes the most advanced replica. With `comes_back`, the former primary is only paused.
    /// Otherwise, it loses its memory.
    pub fn fail_over(&mut self, comes_back: bool) -> bool {
        let former = self.primary;
        if comes_back && self.random.one_in(2) {
            return self.replace_too_early();
        }
        let Some(best) = self.most_advanced() else {
            self.report.counts.record(Event::NoCandidate);
            return false;
        };
        let known = self.acknowledged_positions(best);
        if comes_back {
            self.nodes[former].paused_until = self.at + 4 * LINK_TIMEOUT;
        } else {
            self.restart(former, Some(best));
        }
        self.take_over(best, &known, (!comes_back).then_some(former));
        true
    }

    /// Promotes a replica because the primary's links are cut. The former primary still serves its
    /// clients and replicas until it is told to follow.
    fn replace_too_early(&mut self) -> bool {
        let former = self.primary;
        self.network.cut_all(former);
        for _ in 0..10 + self.random.below(6) {
            self.step(QUIET_STEP);
        }
        let Some(best) = self.most_advanced() else {
            self.report.counts.record(Event::NoCandidate);
            return false;
        };
        let known = self.acknowledged_positions(best);
        // From now on, replies of the former primary guarantee nothing.
        self.issued.fill_with(|| PendingWrite::Other);
        self.take_over(best, &known, Some(former));
        for _ in 0..self.random.below(30) {
            self.step(QUIET_STEP);
            self.write();
            self.write_to(former);
        }
        self.command_follow(former, best);
        true
    }

    /// Promotes the replica `best`, which has acknowledged the positions in `known`. All nodes are
    /// told to follow it, except `other`, which already does so or is told later.
    fn take_over(&mut self, best: usize, known: &[Version], other: Option<usize>) {
        if !self.promote(best, false) {
            // Its full copy has just restarted, but there is no better replica.
            self.report.counts.record(Event::ForcedPromotion);
            self.oracle.forget_guarantees();
            assert!(self.promote(best, true), "a forced promotion succeeds");
        }
        self.report.counts.record(Event::Promotion);
        self.primary = best;
        self.promoted_at = self.nodes[best].written();
        self.oracle.forget_deletes();
        self.write_history.reset();
        if self.ack_mode == AckMode::Async {
            let shards = known.len() as u16;
            self.oracle.forget_beyond(|key| known[usize::from(KeyHash::of(key).shard(shards).0)]);
        }
        let now = Now::from_unix_millis(self.wall());
        self.oracle.check_guarantees(&self.nodes[best], now, "after a failover");
        self.check_replicas();
        for index in 0..self.nodes.len() {
            if index != best && Some(index) != other {
                self.command_follow(index, best);
            }
        }
    }

    /// The positions up to which the primary knows a replica to be complete, by shard. The reported
    /// lag is based on them.
    fn acknowledged_positions(&self, replica: usize) -> Vec<Version> {
        let id = self.nodes[replica].replication.node;
        self.nodes[self.primary].workers.iter().map(|worker| worker.position_of(id)).collect()
    }

    fn promote(&mut self, index: usize, force: bool) -> bool {
        let reply =
            self.nodes[index].command(RoleCommand::Promote { force, guarantee: None }, self.at);
        let reply = (0..10).find_map(|_| {
            self.step(QUIET_STEP);
            reply.try_recv().ok()
        });
        let reply =
            reply.expect("a promotion is answered immediately, whatever the state of the links");
        self.log_event(|| format!("node {index} is promoted: {reply:?}"));
        reply.is_ok()
    }

    /// Tells a node to replicate another one. The command is repeated until it succeeds.
    fn command_follow(&mut self, index: usize, source: usize) {
        self.log_event(|| format!("node {index} is told to follow node {source}"));
        let node = &mut self.nodes[index];
        let written = node.written();
        let reply =
            node.command(RoleCommand::Replicate { address: source.to_string(), written }, self.at);
        self.commands[index] = Some(PendingCommand { source, reply });
    }

    /// Checks the replies to the operator's commands, and repeats those that failed.
    pub fn check_commands(&mut self) {
        for index in 0..self.nodes.len() {
            let Some(PendingCommand { source, reply }) = &self.commands[index] else { continue };
            let source = *source;
            match reply.try_recv() {
                Ok(Ok(_)) => {
                    self.commands[index] = None;
                    self.report.counts.record(Event::Demotion);
                }
                Err(mpsc::TryRecvError::Empty) => {}
                Ok(Err(_)) | Err(mpsc::TryRecvError::Disconnected) => {
                    self.command_follow(index, source)
                }
            }
        }
    }
}
