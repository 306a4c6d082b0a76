//! Single faults while a lock is held. Rivals try to acquire it all the time, and the oracle checks
//! what they get.

use ringcache_cluster::{Intent, PlacementCommand, SlotRange, WithoutMajority, settings};

use super::clients::{Acquisition, CLIENT_TURN, LockCommand, LockRequest};
use super::oracle::is_quiet;
use crate::machine::{MS, Micros};
use crate::records::{KEYS, SLOTS_WITH_KEY, SavedLog};
use crate::scenarios::{both, is_served, newest, options, started, voters};
use crate::world::{World, WorldOptions};

/// `lock-ttl-max`, and the time to live of the lock that is held.
const TTL: u32 = 10;

/// A cluster in `serve` mode, in which ordinary commands need no lease.
fn with_locks(machines: usize, replicas: u8, mode: &str) -> WorldOptions {
    let mut options = options(machines, replicas, WithoutMajority::Serve);
    for (name, value) in
        [("lock-prefix", "lock:"), ("lock-ttl-max", &TTL.to_string()), ("replication-mode", mode)]
    {
        settings::set(&mut options.settings, name, value).expect("valid");
    }
    options
}

/// A cluster and one of its locks.
struct Contest {
    world: World,
    key: usize,
}

impl Contest {
    /// The primary of the lock is not the leader, which would learn each topology first.
    fn new(options: WorldOptions) -> Self {
        let world = started(1, options);
        let leader = voters(&world)[0];
        let key = (0..KEYS).find(|key| world.owners(*key) != [leader]).unwrap_or(0);
        Self { world, key }
    }

    /// Begins with a lock that the replicas have too.
    fn held(options: WorldOptions) -> (Self, Acquisition) {
        let mut this = Self::new(options);
        let lock = this.acquire().expect("the lock is free");
        this.world.run_for(100 * MS);
        (this, lock)
    }

    fn primary(&self) -> usize {
        let topology = newest(&self.world);
        let group = topology.owner(SLOTS_WITH_KEY[self.key]).expect("the slot has a group");
        self.world.machine_of(group.primary).expect("it runs")
    }

    fn replica(&self) -> usize {
        let topology = newest(&self.world);
        let group = topology.owner(SLOTS_WITH_KEY[self.key]).expect("the slot has a group");
        group.in_sync.first().and_then(|it| self.world.machine_of(*it)).expect("it is in sync")
    }

    fn is_quiet(&self) -> bool {
        let process = self.world.machines[self.primary()].process.as_ref().expect("it runs");
        process.locks.view.as_ref().is_some_and(|view| is_quiet(view, SLOTS_WITH_KEY[self.key]))
    }

    fn send(&mut self, request: LockRequest) -> Option<Acquisition> {
        self.world.serve_lock(self.primary(), request).map(|executed| executed.lock)
    }

    fn acquire(&mut self) -> Option<Acquisition> {
        let request = self.world.new_acquire(self.key, TTL);
        self.send(request)
    }

    fn command(&mut self, lock: Acquisition, command: LockCommand) -> Option<Acquisition> {
        let request = self.world.new_lock_request(lock, command);
        self.send(request)
    }

    /// Lets rivals try at every node that believes that it serves the lock, until `is_over`.
    fn compete_until(&mut self, is_over: impl Fn(&World) -> bool) {
        let (end, world) = (self.world.now + 30_000 * MS, &mut self.world);
        while !is_over(world) {
            assert!(world.now < end, "the condition was not met");
            for at in world.lock_servers(self.key) {
                if world.takes_lock_requests(at) {
                    let request = world.new_acquire(self.key, 1);
                    world.serve_lock(at, request);
                }
            }
            world.run_for(CLIENT_TURN);
        }
    }

    fn compete_for(&mut self, time: Micros) {
        let end = self.world.now + time;
        self.compete_until(|world| world.now >= end);
    }

    /// Returns the time until a rival has got the lock.
    fn await_rival(&mut self) -> Micros {
        let (key, began) = (self.key, self.world.now);
        let grants = self.world.lock_oracle.grants[key];
        self.compete_until(|world| world.lock_oracle.grants[key] > grants);
        self.world.now - began
    }

    /// Waits until another process than the present one serves the lock.
    fn replace_primary(&mut self, cause: impl FnOnce(&mut World, usize)) {
        let (key, at) = (self.key, self.primary());
        let former = self.world.machines[at].id();
        cause(&mut self.world, at);
        let is_new = |world: &World, at: usize| world.machines[at].id() != former;
        self.compete_until(|world| world.owners(key).into_iter().any(|at| is_new(world, at)));
    }

    /// Restarts all nodes of the lock's group without their records.
    fn lose_group(&mut self) {
        let topology = newest(&self.world);
        let group = topology.owner(SLOTS_WITH_KEY[self.key]).expect("the slot has a group");
        let members: Vec<_> = group.members().filter_map(|it| self.world.machine_of(it)).collect();
        self.replace_primary(|world, _| {
            members.into_iter().for_each(|at| world.crash(at));
            world.start_stopped();
        });
    }

    /// Moves the lock's slot to another group.
    fn move_away(&mut self) {
        let slots = SlotRange { first: SLOTS_WITH_KEY[self.key], count: 1 };
        self.replace_primary(|world, source| {
            let mut primaries = (0..KEYS).flat_map(|key| world.owners(key));
            let target = primaries.find(|at| *at != source).expect("there are two groups");
            world.command(target, |node| PlacementCommand::Move(slots, node));
        });
    }

    /// Changes a setting at the leader, and waits until it is committed.
    fn set(&mut self, name: &str, value: &str) {
        let term = newest(&self.world).settings_term;
        self.world.request_setting(voters(&self.world)[0], name, value);
        self.world.run_until(1_000 * MS, |world| newest(world).settings_term > term);
        self.world.run_for(200 * MS);
    }

    /// Grants a lock that the replica does not receive, and ends the primary.
    fn crash_after_grant(&mut self) {
        self.world.cut(self.primary(), self.replica(), 1_000 * MS);
        self.acquire().expect("the lock is free");
        self.replace_primary(World::crash);
    }

    /// Cuts off the primary, waits until it is replaced, and returns its machine.
    fn isolate_primary(&mut self) -> usize {
        let at = self.primary();
        self.replace_primary(|world, at| world.isolate(at, 60_000 * MS, true, true));
        at
    }

    /// All other nodes are lost for good.
    fn recover_at(&mut self, survivor: usize) {
        let others = (0..self.world.machines.len()).filter(|at| *at != survivor);
        others.for_each(|at| self.world.crash(at));
        self.world.recover(survivor).expect("it has no majority");
        self.world.run_for(50 * MS);
    }
}

#[test]
fn hand_overs_and_semi_sync_failovers_keep_locks() {
    for options in ["async", "semi-sync"].into_iter().flat_map(|it| both(with_locks(6, 1, it))) {
        let is_semi_sync = options.settings.is_semi_sync;
        let (mut contest, mut lock) = Contest::held(options);
        for step in 0..if is_semi_sync { 4 } else { 3 } {
            match step {
                0 | 1 => contest.move_away(),
                2 => contest.replace_primary(|world, at| world.announce(at, Intent::Restart)),
                _ => contest.replace_primary(World::crash),
            }
            contest.compete_for(300 * MS);
            assert!(contest.command(lock, LockCommand::Renew(TTL)).is_some(), "step {step}");
            assert!(contest.command(lock, LockCommand::Release).is_some(), "step {step}");
            lock = contest.acquire().expect("it was released");
            contest.compete_for(1_000 * MS);
        }
    }
}

/// Goal: the lock of a dead owner ends within a second after its time to live.
#[test]
fn an_abandoned_lock_expires() {
    let (mut contest, lock) = Contest::held(with_locks(1, 0, "async"));
    assert!(contest.await_rival() <= Micros::from(TTL + 1) * 1_000 * MS);
    assert!(contest.command(lock, LockCommand::Renew(TTL)).is_none());
}

/// A worker is preempted after its check, and another one uses the shard with a newer view.
#[test]
fn a_worker_with_an_older_view_repeats_no_token() {
    let (mut contest, lock) = Contest::held(with_locks(3, 0, "async"));
    contest.command(lock, LockCommand::Release).expect("it is held");
    let (at, late) = (contest.primary(), contest.world.new_acquire(contest.key, TTL));
    let generation = contest.world.admit_lock(at, &late).expect("the slot is not quiet");
    let unused = SlotRange { first: 1, count: 1 };
    let target = contest.world.owners(KEYS - 1)[0];
    contest.world.command(target, |node| PlacementCommand::Move(unused, node));
    contest.world.run_until(2_000 * MS, |world| world.admit_lock(at, &late) > Some(generation));
    let lock = contest.acquire().expect("it was released");
    contest.command(lock, LockCommand::Release).expect("it is held");
    assert!(contest.world.execute_lock(at, late, generation).is_none());
    contest.await_rival();
}

#[test]
fn a_shard_without_tokens_gets_a_new_generation() {
    let (mut contest, lock) = Contest::held(with_locks(3, 0, "async"));
    contest.command(lock, LockCommand::Release).expect("it is held");
    let (at, next) = (contest.primary(), contest.world.new_acquire(contest.key, TTL));
    let generation = contest.world.admit_lock(at, &next).expect("the slot is not quiet");
    let tokens = &mut contest.world.machines[at].process.as_mut().expect("it runs").locks.tokens;
    let mut last = lock.token;
    while let Some(token) = tokens.peek(generation) {
        assert!(token > last, "token {token} follows {last}");
        tokens.advance();
        last = token;
    }
    assert!(contest.await_rival() < 500 * MS);
    assert!(contest.world.lock_oracle.highest_token(contest.key) > last);
}

/// Goal: the quiet period is not much longer than it must be, and other groups continue.
#[test]
fn a_lost_group_is_quiet() {
    for options in both(with_locks(3, 0, "semi-sync")) {
        let (mut contest, _) = Contest::held(options);
        let world = &contest.world;
        let other = (0..KEYS).find(|key| world.owners(*key) != [contest.primary()]);
        contest.lose_group();
        let lost = std::mem::replace(&mut contest.key, other.expect("there are three groups"));
        assert!(contest.acquire().is_some());
        contest.key = lost;
        assert!(contest.await_rival() < Micros::from(TTL + 2) * 1_000 * MS);
    }
}

#[test]
fn an_async_failover_is_quiet() {
    let mut contest = Contest::new(with_locks(4, 1, "async"));
    contest.crash_after_grant();
    contest.await_rival();
}

#[test]
fn a_resumed_group_is_quiet_only_if_it_lacks_locks() {
    for lacks_locks in [false, true] {
        let (mut contest, lock) = Contest::held(with_locks(3, 0, "semi-sync"));
        contest.replace_primary(|world, at| {
            world.suspend(at);
            world.run_until(3_000 * MS, |world| world.machines[at].process.is_none());
            let log = world.machines[at].memory_file.as_mut().and_then(|it| it.log.as_mut());
            log.into_iter().filter(|_| lacks_locks).for_each(SavedLog::drop_locks);
            world.start(at);
        });
        contest.compete_for(300 * MS);
        assert_eq!((contest.world.oracle.resumed, contest.is_quiet()), (1, lacks_locks));
        assert_eq!(contest.command(lock, LockCommand::Renew(1)).is_none(), lacks_locks);
        contest.await_rival();
    }
}

/// The survivor does not know that another node has granted its lock.
#[test]
fn a_recovered_cluster_is_quiet() {
    let mut contest = Contest::new(with_locks(3, 0, "async"));
    let survivor = contest.isolate_primary();
    contest.world.run_for(Micros::from(TTL + 2) * 1_000 * MS);
    contest.acquire().expect("the quiet period has ended");
    contest.recover_at(survivor);
    contest.await_rival();
}

/// The survivor continues without its replica, which has granted the lock to a rival meanwhile.
#[test]
fn a_recovery_acknowledges_no_grant_that_has_waited() {
    let mut contest = Contest::new(with_locks(3, 1, "semi-sync"));
    let survivor = contest.primary();
    contest.world.isolate(survivor, 60_000 * MS, true, true);
    contest.acquire().expect("the lease has not ended yet");
    contest.world.run_until(5_000 * MS, |world| newest(world).groups[0].in_sync.is_empty());
    contest.acquire().expect("the replica lacks the first grant");
    contest.world.run_for(500 * MS);
    assert_eq!(contest.world.lock_oracle.grants[contest.key], 1);
    contest.recover_at(survivor);
    contest.await_rival();
}

/// The survivor does not know that locks were switched on again.
#[test]
fn tokens_grow_after_a_recovery_while_locks_are_off() {
    let mut contest = Contest::new(with_locks(3, 0, "async"));
    contest.set("lock-ttl-max", "1");
    contest.set("lock-prefix", "off");
    contest.world.run_for(12_000 * MS);
    let survivor = contest.isolate_primary();
    for value in ["lock:", "other:", "lock:"] {
        contest.set("lock-prefix", value);
    }
    contest.await_rival();
    contest.recover_at(survivor);
    contest.set("lock-prefix", "lock:");
    contest.await_rival();
}

/// Ordinary commands replace the lock while its prefix is off.
#[test]
fn a_change_of_the_prefixes_is_quiet() {
    let (mut contest, _) = Contest::held(with_locks(3, 0, "async"));
    contest.set("lock-prefix", "off");
    contest.compete_for(100 * MS);
    contest.set("lock-prefix", "lock:");
    contest.await_rival();
}

#[test]
fn settings_that_put_no_lock_in_doubt_keep_it() {
    let (mut contest, lock) = Contest::held(with_locks(4, 1, "semi-sync"));
    for (name, value) in [
        ("lock-ttl-max", "3600"),
        ("lock-ttl-max", "20"),
        ("lock-prefix", "lock:,other:"),
        ("lock-prefix", "lock:,third:"),
        ("lock-prefix", "lock:"),
        ("replication-mode", "async"),
    ] {
        contest.set(name, value);
        contest.compete_for(100 * MS);
        assert!(contest.command(lock, LockCommand::Renew(TTL)).is_some(), "{name} {value}");
    }
}

/// The lock is spared by the period for another prefix, until it may have been lost.
#[test]
fn a_spared_lock_becomes_quiet() {
    for loses_group in [true, false] {
        let (mut contest, _) = Contest::held(with_locks(3, 0, "async"));
        contest.set("lock-prefix", "lock:,other:");
        if loses_group {
            contest.lose_group();
        } else {
            contest.set("lock-prefix", "other:");
            contest.compete_for(100 * MS);
        }
        contest.set("lock-prefix", "lock:,third:");
        contest.await_rival();
    }
}

/// The lock is from an earlier cluster, so no node has it.
#[test]
fn a_floor_is_quiet_and_holds_after_it_is_lowered() {
    let (mut contest, lock) = Contest::held(with_locks(3, 0, "async"));
    contest.world.overwrite_lock(contest.primary(), contest.key);
    let floor = lock.token + (1 << 40);
    contest.set("lock-floor", &floor.to_string());
    contest.await_rival();
    assert!(contest.world.lock_oracle.highest_token(contest.key) > floor);
    contest.set("lock-floor", "1");
    contest.await_rival();
}

#[test]
fn a_quiet_period_outlasts_a_move() {
    let (mut contest, _) = Contest::held(with_locks(3, 0, "async"));
    contest.lose_group();
    contest.move_away();
    assert!(contest.is_quiet());
    contest.await_rival();
}

#[test]
fn a_quiet_period_outlasts_a_failover() {
    let (mut contest, _) = Contest::held(with_locks(6, 1, "semi-sync"));
    contest.lose_group();
    contest.compete_for(1_000 * MS);
    contest.replace_primary(World::crash);
    assert!(contest.is_quiet());
    contest.await_rival();
}

#[test]
fn a_quiet_period_outlasts_its_leader() {
    for options in both(with_locks(5, 0, "async")) {
        let (mut contest, _) = Contest::held(options);
        contest.lose_group();
        let leader = newest(&contest.world).leader;
        contest.world.isolate(voters(&contest.world)[0], 2_000 * MS, true, true);
        contest.compete_until(|world| newest(world).leader != leader);
        contest.await_rival();
    }
}

#[test]
fn a_restart_of_all_nodes_is_quiet() {
    for options in both(with_locks(3, 1, "semi-sync")) {
        let (mut contest, _) = Contest::held(options);
        (0..3).for_each(|at| contest.world.crash(at));
        contest.world.start_stopped();
        contest.await_rival();
        assert!(is_served(&contest.world));
    }
}

/// A lock outlives the setting that has allowed it, and its group is lost after a short period
/// would have ended.
#[test]
fn a_lower_maximum_waits_for_longer_locks() {
    let (mut contest, _) = Contest::held(with_locks(3, 0, "async"));
    contest.set("lock-ttl-max", "1");
    contest.compete_for(2_500 * MS);
    contest.lose_group();
    contest.await_rival();
}

/// The lock was acknowledged before the switch, and the replica lacks it.
#[test]
fn a_failover_after_the_switch_to_semi_sync_loses_no_lock() {
    let mut contest = Contest::new(with_locks(4, 1, "async"));
    contest.world.cut(contest.primary(), contest.replica(), 1_000 * MS);
    contest.acquire().expect("the lock is free");
    contest.set("replication-mode", "semi-sync");
    contest.replace_primary(World::crash);
    contest.await_rival();
}

/// The primary keeps its lease, but learns of no topology for longer than the quiet period.
#[test]
fn a_quiet_period_waits_for_an_uninformed_primary() {
    let mut contest = Contest::new(with_locks(4, 1, "async"));
    let (at, end) = (contest.primary(), contest.world.now + 60_000 * MS);
    let machine = &mut contest.world.machines[at];
    (machine.late_news_until, machine.late_requests_until) = (end, end);
    contest.set("replication-mode", "semi-sync");
    contest.world.run_for(Micros::from(TTL + 2) * 1_000 * MS);
    contest.crash_after_grant();
    contest.await_rival();
}

#[test]
fn a_primary_that_is_cut_off_grants_nothing() {
    for options in both(with_locks(4, 1, "async")) {
        let mut contest = Contest::new(options);
        let former = contest.isolate_primary();
        contest.compete_for(Micros::from(TTL + 5) * 1_000 * MS);
        assert!(contest.world.owners(contest.key).contains(&former), "it serves other commands");
        assert!(contest.await_rival() < 3_000 * MS);
    }
}

/// The lock has a new owner when the former primary wakes up, without news of the others.
#[test]
fn a_primary_that_was_suspended_grants_nothing() {
    for options in both(with_locks(4, 1, "async")) {
        let mut contest = Contest::new(options);
        contest.replace_primary(|world, at| {
            world.machines[at].suspended_until = world.now + 15_000 * MS;
            world.isolate(at, 60_000 * MS, true, true);
        });
        contest.world.run_for(13_000 * MS);
        contest.acquire().expect("the quiet period has ended");
        contest.compete_for(3_000 * MS);
    }
}
