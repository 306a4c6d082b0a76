//! Features in pairs. Each run starts the nodes of one setup, lets writers check every reply
//! against the model of its key, disturbs a primary, and requires:
//!
//! - no wrong or old value,
//! - no loss that the setup does not allow,
//! - that the nodes heal, and that a full cache keeps its hits,
//! - and that clients get no errors once the nodes call themselves healthy.

mod campaign;
mod deployment;
mod pressure;
mod staleness;
mod table;

use std::panic::catch_unwind;
use std::sync::Mutex;
use std::time::Duration;

use ringcache_test_support::application::Application;
use ringcache_test_support::error::or_panic;
use ringcache_test_support::fault::{Fault, Incident};
use ringcache_test_support::process::Signal;
use ringcache_test_support::random::Random;
use ringcache_test_support::server::{built, skip};
use ringcache_test_support::wait::await_value;
use ringcache_test_support::writers::client::OperationClient;
use ringcache_test_support::writers::ledger::{ClientOperation, OperationOutcome};
use ringcache_test_support::writers::records::ValueSizes;
use ringcache_test_support::writers::{WriterPlan, Writers};

use deployment::Deployment;
use pressure::Neighbours;
use table::{Event, Memory, Pressure, Setup, Shape, Transport, Values};

/// One setup from its start to its last check.
struct Run {
    deployment: Deployment,
    writers: Writers,
    plan: WriterPlan,
    /// The number of changes between two steps.
    changes: u64,
    /// Keeps an evicting cache full.
    application: Application,
    random: Random,
}

impl Run {
    fn execute(setup: Setup, seed: u64) {
        if let Some(mut run) = Self::start(setup, seed) {
            run.disturb_and_check(Pressure::None, Neighbours::default);
        }
    }

    /// Returns `None` if a requirement is missing.
    fn start(setup: Setup, seed: u64) -> Option<Self> {
        let Setup(shape, memory, values, _, event) = setup;
        if event == Event::Restore && !built("ringcache-bridge").exists() {
            skip("ringcache-bridge is not built");
            return None;
        }
        let deployment = Deployment::start(setup)?;
        let (sizes, mean_bytes, batch_max, changes) = match values {
            Values::Small | Values::Expiring => (ValueSizes::Small, 500, 40, 1_500),
            Values::Medium => (ValueSizes::Medium, 50_000, 4, 300),
            Values::Large => (ValueSizes::Large, 900_000, 1, 40),
        };
        // Twice the memory of the primaries, of which counters and deleted keys leave a third free.
        let keys = deployment.cache_bytes() / mean_bytes;
        let plan = WriterPlan {
            keys: if memory == Memory::Roomy { keys.min(1_000) } else { keys } as u32,
            sizes,
            batch_max,
            fills: true,
            has_short_expiries: values == Values::Expiring,
            // Flash takes no record that a peer still needs.
            may_evict: matches!(memory, Memory::Evicting | Memory::Unequal | Memory::Compressing)
                || (shape, memory) == (Shape::Peers, Memory::Flash),
            may_lack_memory: memory == Memory::Refusing,
            may_miss: (memory, event) == (Memory::Flash, Event::Pause),
            ..WriterPlan::busy(2, seed)
        };
        let mut application =
            Application::new(deployment.cache_bytes(), &[mean_bytes.max(2000) as usize]);
        if memory == Memory::Evicting {
            application.run(deployment.serving(), 10.0);
        }
        let writers = Writers::start(plan, deployment.targets());
        writers.await_changes(writers.keys().len() as u64 + changes);
        Some(Run { deployment, writers, plan, changes, application, random: Random(!seed) })
    }

    fn event(&self) -> Event {
        self.deployment.setup.4
    }

    /// `neighbours` starts the pressure, which lasts during the event.
    fn disturb_and_check(&mut self, pressure: Pressure, neighbours: impl FnOnce() -> Neighbours) {
        let Setup(shape, memory, _, transport, event) = self.deployment.setup;
        self.hold();
        let before = self.writers.assert_intact(self.deployment.serving()).0.records;
        self.write_and_hold();
        let victim = self.deployment.victim();
        let neighbours = neighbours();
        // An asynchronous primary may lose its last writes, so it gets none that are checked.
        if transport == Transport::SlowLink {
            self.deployment.overload_links(victim);
        } else if self.deployment.is_semi_sync() || event != Event::Kill {
            self.writers.redirect(self.deployment.targets());
            self.writers.await_changes(self.changes / 4);
        }
        let is_complete = self.disturb(victim);
        neighbours.finish();
        // On a slow link, reads of large values at other nodes time out.
        self.deployment.nodes.proxies.iter().for_each(|proxy| proxy.limit(0));
        self.writers.redirect(Vec::new());
        let (found, _) = self.writers.assert_nothing_wrong(self.deployment.serving());
        let keeps_records = shape != Shape::Single
            || !matches!(event, Event::Kill | Event::Terminate | Event::StalledLog | Event::Reboot);
        if keeps_records && is_complete {
            let gone = &found.gone;
            assert!(gone.is_empty(), "{} records are lost, such as {}", gone.len(), gone[0]);
            // Any single record may have been evicted, but not most of them.
            let least =
                if event == Event::Flush || pressure == Pressure::Job { 0 } else { before * 3 / 5 };
            let least = if memory == Memory::Unequal { least / 2 } else { least };
            assert!(found.records >= least, "{} of {before} records are left", found.records);
        }
        self.deployment.heal(victim);
        // A busy machine can cause a failover at any time, but not in each of three attempts.
        let is_served = (0..3).any(|_| {
            self.write_and_hold();
            self.writers.assert_intact(self.deployment.serving()).1.failed() == 0
        });
        assert!(is_served, "clients get errors although the nodes are healthy");
        self.check_warmth();
        for node in &mut self.deployment.nodes.nodes {
            assert!(node.is_running() && node.panic().is_none(), "{}", node.log());
        }
    }

    /// Repeats a stop of the primary without the writers, and compares the hits of a full cache.
    fn check_warmth(&mut self) {
        let Setup(_, memory, _, _, event) = self.deployment.setup;
        let is_stop = matches!(event, Event::Kill | Event::Terminate | Event::Restart);
        if memory != Memory::Evicting || !is_stop || !self.deployment.is_semi_sync() {
            return;
        }
        self.application.run(self.deployment.serving(), 2.0);
        self.hold();
        let (before, victim) =
            (self.application.hits(self.deployment.serving()), self.deployment.victim());
        self.disturb(victim);
        self.deployment.heal(victim);
        await_value(|| self.application.hits(self.deployment.serving()), |it| *it >= 0.97 * before);
    }

    /// Returns false if a restore has said that it left records out.
    fn disturb(&mut self, victim: usize) -> bool {
        let Setup(_, memory, _, _, event) = self.deployment.setup;
        match event {
            Event::Kill | Event::Terminate | Event::StalledLog | Event::Reboot => {
                let signal = match event {
                    Event::Kill => Signal::KILL,
                    Event::Terminate | Event::StalledLog => Signal::TERM,
                    _ => Signal::USR1,
                };
                self.deployment.stop(victim, signal);
                self.deployment.lose_memory(victim);
                if !self.deployment.setup.is_cluster() {
                    self.writers.redirect(Vec::new());
                }
                self.deployment.fail_over(victim);
            }
            Event::Restart | Event::Renew => {
                (event == Event::Renew).then(|| self.deployment.renew_certificates());
                self.deployment.stop(victim, Signal::USR1);
                self.writers.redirect(Vec::new());
                self.deployment.heal(victim);
                if self.deployment.setup.is_recommended() {
                    let members = or_panic(self.deployment.nodes.groups()).concat();
                    assert!(members.contains(&victim), "the spare has displaced node {victim}");
                }
            }
            Event::Crash => {
                self.deployment.stop(victim, Signal::KILL);
                self.writers.redirect(Vec::new());
                self.deployment.heal(victim);
            }
            Event::Incident => self.cause_incident(),
            Event::Stall => self.stall(victim),
            Event::Pause => self.deployment.pause_disk(),
            Event::Move | Event::Drain => {
                let deployment = &self.deployment;
                std::thread::scope(|scope| {
                    scope.spawn(|| deployment.relocate(victim, self.plan.may_evict));
                    // A whole move would take minutes on a slow link.
                    for proxy in &deployment.nodes.proxies {
                        std::thread::sleep(Duration::from_millis(500));
                        proxy.limit(0);
                    }
                });
            }
            Event::Restore => {
                self.deployment.nodes.proxies.iter().for_each(|proxy| proxy.limit(0));
                self.hold();
                let target =
                    Deployment::start(self.deployment.setup).expect("it has started before");
                let restored = self.deployment.copy_to(&target);
                self.deployment = target;
                self.deployment.settle();
                let has_room = matches!(memory, Memory::Roomy | Memory::Flash);
                assert!(restored.is_ok() || !has_room, "{restored:?}");
                return restored.is_ok();
            }
            Event::Flush => {
                let mut paused = self.writers.pause();
                let mut client =
                    or_panic(OperationClient::connect(self.deployment.serving().address()));
                let flush = || client.exchange(0, ClientOperation::Flush);
                let outcome =
                    await_value(flush, |it| matches!(it, Ok(OperationOutcome::Acked(..))));
                paused.record_flush(or_panic(outcome));
            }
        }
        true
    }

    fn stall(&mut self, victim: usize) {
        self.deployment.stall(victim);
        self.hold();
    }

    /// Spares the first node, whose growth the campaign measures.
    fn cause_incident(&mut self) {
        use Fault::{Kill, KillReplica, Restart, Suspend};
        let fault = *self.random.pick(&[Kill, KillReplica, Restart, Suspend]);
        let (nodes, seed) = (&mut self.deployment.nodes, self.random.next());
        let incident = or_panic(Incident::new(nodes, fault, seed, |group| !group.contains(&0)));
        println!("{}, in the group of node {}", fault.name(), incident.primary());
        or_panic(incident.cause());
        self.hold();
    }

    /// Ends the writes, and waits until the replicas have them.
    fn hold(&self) {
        self.writers.redirect(Vec::new());
        self.deployment.settle();
    }

    fn write_and_hold(&self) {
        self.writers.redirect(self.deployment.targets());
        self.writers.await_changes(self.changes);
        self.hold();
    }
}

/// The number in `RINGCACHE_PAIRS_` with this suffix.
fn variable(suffix: &str, default: u64) -> u64 {
    let text = std::env::var(format!("RINGCACHE_PAIRS_{suffix}"));
    text.map_or(default, |it| it.parse().expect("a number"))
}

/// The setups that run with the other tests.
macro_rules! short_round {
    ($($name:ident: $shape:ident $memory:ident $values:ident $transport:ident $event:ident;)*) => {
        $(#[test]
        fn $name() {
            let (memory, values) = (Memory::$memory, Values::$values);
            let (transport, event) = (Transport::$transport, Event::$event);
            Run::execute(Setup(Shape::$shape, memory, values, transport, event), 1);
        })*
    };
}

short_round! {
    slots_move_between_flash_files: Voters Flash Medium Tls Move;
    a_full_primary_restarts: Replica Evicting Large Epoll Restart;
    an_evicted_value_that_was_changed_stays_away: Voters Unequal Medium Uring Kill;
    a_replica_that_lags_after_a_burst_takes_over: Etcd Roomy Expiring SlowLink Kill;
    a_replica_that_the_log_has_lost_takes_over: Voters Flash Medium SlowLink Kill;
    a_backup_of_flash_fits_into_an_equal_node: Single Flash Large Uring Restore;
    packed_records_move: Proxied Compressing Medium Epoll Move;
    a_full_cluster_stays_warm: Voters Evicting Small Uring Kill;
    a_full_peer_that_only_receives_has_no_lag: Peers Evicting Medium Uring Flush;
    a_full_cluster_without_evictions_fails_over: Voters Refusing Expiring Uring Kill;
    a_paused_disk_loses_no_record: Voters Flash Medium Uring Pause;
    a_primary_stops_while_no_log_is_read: Voters Roomy Small Epoll StalledLog;
    a_listed_primary_gets_its_records_back: Hashing Compressing Medium Uring Kill;
    a_stalled_primary_answers_nothing_old: Hashing Roomy Small Uring Stall;
    a_proxy_follows_a_failover: Proxied Roomy Medium Tls Kill;
}

/// `RINGCACHE_PAIRS_SEED` chooses the setups and the operations. With `RINGCACHE_PAIRS`, all
/// possible setups with these words run instead, such as `Flash Restore`.
#[test]
#[ignore = "takes about ten minutes"]
fn all_pairs() {
    let seed = variable("SEED", 1);
    let mut setups = table::covering(seed);
    if let Ok(words) = std::env::var("RINGCACHE_PAIRS") {
        setups = table::all();
        let has = |setup: &Setup, word: &str| {
            format!("{setup:?}").split(['(', ',', ' ', ')']).any(|it| it == word)
        };
        setups.retain(|setup| words.split_whitespace().all(|word| has(setup, word)));
        assert!(!setups.is_empty(), "no setup has all of {words}");
    }
    let (waiting, failed) = (Mutex::new(setups.iter()), Mutex::new(Vec::new()));
    let next = || waiting.lock().expect("no panic").next();
    let work = || {
        while let Some(&setup) = next() {
            let outcome = catch_unwind(|| Run::execute(setup, seed));
            let problem = outcome
                .err()
                .map(|it| it.downcast().map_or_else(|_| "a panic".to_owned(), |it| *it));
            println!("{setup:?}: {:.600}", problem.as_deref().unwrap_or("ok"));
            failed.lock().expect("no panic").extend(problem.map(|_| setup));
        }
    };
    std::thread::scope(|scope| (0..3).for_each(|_| drop(scope.spawn(work))));
    let failed = failed.into_inner().expect("no panic");
    assert!(
        failed.is_empty(),
        "{} of {} setups have failed: {failed:#?}",
        failed.len(),
        setups.len()
    );
}
