//! The faults of a seed, and the operator's reactions.

use std::sync::mpsc;
use std::time::Duration;

use ringcache_engine::{KeyHash, Now, Version};
use ringcache_replication::guarantee::AckMode;
use ringcache_replication::history::OnNewHistory;
use ringcache_replication::role::Role;
use ringcache_replication::roles::RoleCommand;

use crate::clients::PendingWrite;
use crate::event_counts::Seen;
use crate::network::Fault;
use crate::node::{Node, PATIENCE};
use crate::world::World;

/// Duration of a step during a failover.
const QUIET_STEP: Duration = Duration::from_millis(5);

/// Steps until the operator notices that a primary has restarted without records.
const EMPTY_STEPS: u32 = 60;

/// Steps in which a full copy must start. Otherwise, the test does not wait for it.
const COPY_STEPS: u32 = 20;

/// Duration of a step while a replica is disconnected for long. It is below the timeout of a link.
const LONG_STEP: Duration = Duration::from_millis(100);
const LONG_STEPS: u32 = 50;

/// An operator's command to replicate another node, until the node has replied.
pub struct PendingCommand {
    source: usize,
    answer: mpsc::Receiver<Result<String, String>>,
}

impl World {
    /// Injects a random fault.
    pub fn inject_fault(&mut self) {
        let fault = Fault::ALL[self.random.below(Fault::ALL.len() as u64) as usize];
        self.tell(|| format!("{fault:?}"));
        let is_done = match fault {
            Fault::Rift => self.part(),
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
        if is_done {
            self.report.tally.fault(fault);
        }
    }

    fn any_node(&mut self) -> usize {
        self.random.below(self.nodes.len() as u64) as usize
    }

    fn part(&mut self) -> bool {
        if self.random.one_in(4) {
            return self.part_for_long();
        }
        let (one, other) = (self.any_node(), self.any_node());
        let lasting = Duration::from_millis(20 + self.random.below(900));
        self.network.part([one, other], self.at + lasting);
        one != other
    }

    /// Disconnects a replica for so long that records expire which it has never received.
    fn part_for_long(&mut self) -> bool {
        let place = self.any_node();
        if place == self.primary {
            return false;
        }
        let until = self.at + LONG_STEP * LONG_STEPS;
        (0..self.nodes.len()).for_each(|other| self.network.part([place, other], until));
        for _ in 0..LONG_STEPS {
            self.step(LONG_STEP);
            self.write();
            self.write();
        }
        true
    }

    fn pause(&mut self) -> bool {
        let place = self.any_node();
        self.nodes[place].paused =
            self.at + PATIENCE + Duration::from_millis(self.random.below(300));
        true
    }

    fn jump_clock(&mut self) -> bool {
        let place = self.any_node();
        self.nodes[place].skew = self.random.below(6_001) as i64 - 3_000;
        self.judge.skew_seconds = 8;
        true
    }

    /// Restarts a node, which loses its memory and its links.
    fn restart(&mut self, place: usize, source: Option<usize>) {
        let node = &mut self.nodes[place];
        node.report(&mut self.report.tally);
        self.network.cut_all(place);
        let (plan, skew) = (node.plan, node.skew);
        *node = Node::start(plan, source, &mut self.random);
        node.skew = skew;
        self.commands[place] = None;
        self.ledger.forget(place);
        self.tell(|| format!("node {place} restarts without records, with the source {source:?}"));
    }

    /// Occasionally upgrades a node.
    pub fn upgrade_some(&mut self) {
        let Some(upgrades) = &mut self.upgrades else { return };
        let place = upgrades.below(self.nodes.len() as u64) as usize;
        if upgrades.one_in(25) && self.nodes[place].paused <= self.at {
            self.upgrade(place);
        }
    }

    /// Stops a node gracefully, and restarts it with its memory. Before, it waits for its replicas,
    /// but only for a limited time.
    pub fn upgrade(&mut self, place: usize) {
        (0..20).find(|_| {
            self.step(QUIET_STEP);
            place != self.primary || self.is_in_sync()
        });
        let (wall, at) = (self.wall(), self.at);
        let node = self.nodes.remove(place);
        node.report(&mut self.report.tally);
        let source = (node.role() == Role::Replica).then_some(self.primary);
        let (plan, skew, moment) = (node.plan, node.skew, node.moment(wall, at));
        let left = node.leave(moment, &mut self.network);
        self.network.cut_all(place);
        let followed = left.state.history;
        let story =
            format!("node {place} restarts with the source {source:?} and {:?}", left.state);
        self.tell(|| story);
        let mut node = Node::begin(plan, source, Some(left), moment.now, &mut self.random);
        node.skew = skew;
        self.nodes.insert(place, node);
        self.report.tally.see(Seen::Upgrade);
        let histories = self.nodes[self.primary].replication.histories().clone();
        let is_known = histories.current == followed
            || histories.former.is_some_and(|former| former.history == followed);
        if source.is_some() && !is_known {
            // Its positions belong to a history that the operator has given up.
            self.nodes[place].forget_positions();
            if histories.began_empty {
                // Before it stopped, it had not connected to its new source. The permission to
                // replace its records is lost with the restart.
                self.command_follow(place, self.primary);
            }
        }
    }

    fn crash_replica(&mut self) -> bool {
        let place = self.any_node();
        if place == self.primary {
            return false;
        }
        // The writes that the replica had acknowledged are lost.
        self.judge.forget_promises();
        self.restart(place, Some(self.primary));
        if self.random.one_in(3) {
            self.promote_too_early(place);
        }
        true
    }

    /// Interrupts a full copy, and tries to promote its replica.
    fn promote_too_early(&mut self, place: usize) {
        let is_copying = |node: &Node| {
            let mut positions = node.workers.iter().flat_map(|worker| &worker.positions);
            positions.any(|(_, position)| *position == Version::ZERO)
        };
        let begins = (0..COPY_STEPS).any(|_| {
            self.step(Duration::from_millis(1));
            is_copying(&self.nodes[place])
        });
        if !begins {
            return;
        }
        self.network.part([place, self.primary], self.at + PATIENCE);
        self.network.cut_all(place);
        (0..3).for_each(|_| self.step(QUIET_STEP));
        let state = self.nodes[place].state();
        if state.offsets.iter().any(|offset| offset.position == Version::ZERO) {
            self.report.tally.see(Seen::TooEarly);
            assert!(!self.promote(place, false), "a replica with an incomplete copy was promoted");
            if self.random.one_in(4) {
                // The operator forces the promotion. Later replies of the primary guarantee
                // nothing.
                self.issued.fill_with(|| PendingWrite::Other);
                self.take_over(place, &self.known_of(place), None);
            }
        }
    }

    /// Restarts the primary without records, and writes to it. Replicas that keep their records
    /// wait for the operator, who promotes the best of them or gives the records up.
    fn empty_primary(&mut self) -> bool {
        let former = self.primary;
        let best = self.most_advanced().map(|best| (best, self.known_of(best)));
        self.restart(former, None);
        let before = self.judge.begin_anew();
        self.ledger.begin_anew();
        if self.nodes[former].plan.on_new_history == OnNewHistory::Copy {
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
                self.report.tally.see(Seen::Kept);
                self.judge.return_to(&before);
                self.issued[issued..].fill_with(|| PendingWrite::Other);
                self.take_over(best, &known, None);
            }
            _ => {
                self.report.tally.see(Seen::GivenUp);
                self.forget_history();
                (0..self.nodes.len())
                    .filter(|place| *place != former)
                    .for_each(|place| self.command_follow(place, former));
            }
        }
        true
    }

    /// Forgets what the primary had before it restarted without records.
    fn forget_history(&mut self) {
        self.judge.forget_deletes();
        self.began_at = vec![Version(1); self.began_at.len()];
    }

    /// The replica whose lowest position is the highest.
    fn most_advanced(&self) -> Option<usize> {
        let shards = usize::from(self.nodes[self.primary].plan.shards);
        let is_replica = |place: &usize| *place != self.primary && self.commands[*place].is_none();
        let replicas = (0..self.nodes.len()).filter(is_replica);
        let replicas = replicas.map(|place| (place, self.nodes[place].positions(shards)));
        let covers = |mine: &[Version], theirs: &[Version]| {
            mine.iter().zip(theirs).all(|(mine, theirs)| theirs <= mine)
        };
        let lowest = |(_, positions): &(usize, Vec<Version>)| positions.iter().min().copied();
        let (place, positions) = replicas.max_by_key(lowest)?;
        // A replica that has never caught up with the primary may lack records from before its
        // promotion.
        (covers(&positions, &self.began_at) && self.nodes[place].paused <= self.at).then_some(place)
    }

    /// Promotes the most advanced replica. The former primary has lost its memory, or it is paused
    /// and returns.
    fn fail_over(&mut self, comes_back: bool) -> bool {
        let former = self.primary;
        if comes_back && self.random.one_in(2) {
            return self.replace_too_early();
        }
        let Some(best) = self.most_advanced() else {
            self.report.tally.see(Seen::Undecided);
            return false;
        };
        let known = self.known_of(best);
        if comes_back {
            self.nodes[former].paused = self.at + 4 * PATIENCE;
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
            self.report.tally.see(Seen::Undecided);
            return false;
        };
        let known = self.known_of(best);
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

    /// Promotes a replica that was known to have everything up to `known`. All others must follow
    /// it, except `other`, which already does so or is told later.
    fn take_over(&mut self, best: usize, known: &[Version], other: Option<usize>) {
        if !self.promote(best, false) {
            // Its full copy has just restarted, but there is no better replica.
            self.report.tally.see(Seen::Forced);
            self.judge.forget_promises();
            assert!(self.promote(best, true), "a forced promotion succeeds");
        }
        self.report.tally.see(Seen::Promotion);
        self.primary = best;
        self.began_at = self.nodes[best].written();
        self.judge.forget_deletes();
        self.ledger.begin_anew();
        if self.ack_mode == AckMode::Async {
            let shards = known.len() as u16;
            self.judge.forget_beyond(|key| known[usize::from(KeyHash::of(key).shard(shards).0)]);
        }
        let now = Now::from_unix_millis(self.wall());
        self.judge.check_promises(&self.nodes[best], now, "after a failover");
        self.check_replicas();
        for place in 0..self.nodes.len() {
            if place != best && Some(place) != other {
                self.command_follow(place, best);
            }
        }
    }

    /// The positions up to which the primary knows a replica to be complete, by shard. The reported
    /// lag is based on them.
    fn known_of(&self, replica: usize) -> Vec<Version> {
        let name = self.nodes[replica].replication.node;
        self.nodes[self.primary].workers.iter().map(|worker| worker.position_of(name)).collect()
    }

    fn promote(&mut self, place: usize, force: bool) -> bool {
        let answer = self.nodes[place].command(RoleCommand::Promote { force }, self.at);
        let answer = (0..10).find_map(|_| {
            self.step(QUIET_STEP);
            answer.try_recv().ok()
        });
        let answer =
            answer.expect("a promotion is answered immediately, whatever the state of the links");
        self.tell(|| format!("node {place} is promoted: {answer:?}"));
        answer.is_ok()
    }

    /// Tells a node to replicate another one. The command is repeated until it succeeds.
    fn command_follow(&mut self, place: usize, source: usize) {
        self.tell(|| format!("node {place} is told to follow node {source}"));
        let node = &mut self.nodes[place];
        let written = node.written();
        let answer =
            node.command(RoleCommand::Replicate { address: source.to_string(), written }, self.at);
        self.commands[place] = Some(PendingCommand { source, answer });
    }

    /// Checks the replies to the operator's commands, and repeats those that failed.
    pub fn check_commands(&mut self) {
        for place in 0..self.nodes.len() {
            let Some(PendingCommand { source, answer }) = &self.commands[place] else { continue };
            let source = *source;
            match answer.try_recv() {
                Ok(Ok(_)) => {
                    self.commands[place] = None;
                    self.report.tally.see(Seen::Demotion);
                }
                Err(mpsc::TryRecvError::Empty) => {}
                Ok(Err(_)) | Err(mpsc::TryRecvError::Disconnected) => {
                    self.command_follow(place, source)
                }
            }
        }
    }
}
