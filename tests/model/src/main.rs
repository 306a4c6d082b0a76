//! Explores every schedule of two small models of docs/internals/cluster.md and of one of locks,
//! and then finds each of the seeded mistakes. It takes about a minute:
//!
//! ```text
//! cargo run --release --manifest-path tests/model/Cargo.toml
//! ```
//!
//! When a rule changes, add an action, a scenario, and a mistake that breaks the rule.

mod basics;
mod cluster;
mod locks;
mod register;

use std::time::Instant;

use stateright::{Checker, HasDiscoveries, Model};

use basics::Mistake::*;
use cluster::state::Budget;
use cluster::{Cluster, count_stuck};
use locks::Locks;
use locks::state::LockBudget;
use register::Register;

/// Explores until a property fails or all states are visited. Returns whether one failed.
macro_rules! fails {
    ($name:expr, $model:expr) => {{
        let began = Instant::now();
        let checker = $model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
        println!(
            "{}: {} states, {:.1} s",
            $name,
            checker.unique_state_count(),
            began.elapsed().as_secs_f32()
        );
        let found = checker.discoveries();
        found.iter().for_each(|(what, path)| {
            println!("    violated: {what}: {:?}", path.clone().into_actions())
        });
        !found.is_empty()
    }};
}

fn main() {
    check_locks();
    check_cluster();
    check_register();
}

fn scenarios() -> [(&'static str, Cluster); 14] {
    let model =
        |[writes, moves, switches, crashes, suspicions, drops]: [u8; 6], absent, faulty| Cluster {
            budget: Budget {
                writes,
                moves,
                switches,
                crashes,
                suspicions,
                drops,
                ..Budget::default()
            },
            absent,
            faulty,
            delete: 2,
            leases: true,
            mistake: Nothing,
        };
    let mut with_removal = model([1, 0, 0, 1, 0, 1], 0b11100, 0b00001);
    with_removal.budget.removals = 1;
    let mut with_restart = model([2, 1, 0, 1, 0, 0], 0b00110, 0b01000);
    with_restart.budget.restarts = 1;
    [
        ("move, source primary crashes", model([2, 1, 0, 1, 0, 0], 0b00100, 0b00001)),
        ("move, target primary crashes", model([2, 1, 0, 1, 0, 0], 0b00100, 0b01000)),
        ("move, both primaries crash", model([2, 1, 0, 2, 0, 0], 0b00100, 0b01001)),
        ("move, replicas crash or are dropped", model([2, 1, 0, 1, 0, 1], 0b00100, 0b10010)),
        ("move, source primary is suspected", model([1, 1, 0, 0, 1, 0], 0b10100, 0b00001)),
        ("move, target primary is suspected", model([1, 1, 0, 0, 1, 0], 0b00110, 0b01000)),
        (
            "move there and back, source primary crashes",
            model([2, 2, 0, 1, 0, 0], 0b10100, 0b00001),
        ),
        ("move, the whole source group crashes", model([2, 1, 0, 2, 0, 0], 0b10100, 0b00011)),
        (
            "planned changes of the primary, with crashes",
            model([2, 0, 1, 1, 0, 0], 0b11000, 0b00011),
        ),
        (
            "a suspected primary returns, another crashes",
            model([2, 0, 0, 1, 1, 0], 0b11100, 0b00011),
        ),
        (
            "an in-sync set changes, then the primary crashes",
            model([2, 0, 0, 1, 0, 1], 0b11100, 0b00001),
        ),
        ("two replicas: suspicion, drop, crash", model([2, 0, 0, 2, 0, 1], 0b11000, 0b00011)),
        ("a replica leaves its group and returns", with_removal),
        ("move, the copy begins again", with_restart),
    ]
}

fn check_cluster() {
    let scenarios = scenarios();
    scenarios
        .iter()
        .for_each(|(name, model)| assert!(!fails!(name, *model), "the protocol is unsafe"));
    for (name, model) in [4, 5, 8, 9].map(|at| scenarios[at]) {
        let model = Cluster { leases: false, ..model };
        assert!(!fails!(format!("{name}, without leases"), model), "the protocol is unsafe");
    }
    assert!(
        scenarios[..4].iter().all(|(_, model)| count_stuck(model) == 0),
        "a hand-over or a failover never ends"
    );
    for (mistake, scenario) in [
        (CommitIgnoresTerms, 3),
        (CommitIgnoresNumber, 6),
        (SourceResumesByItself, 0),
        (PromotesBeforeLeaseEnds, 9),
        (LeaseIgnoresTerm, 9),
        (ImportClearsNothing, 6),
        (ImportClearsPrimaryOnly, 6),
        (WaitsForRecordedReplicasOnly, 10),
        (ReportIgnoresTerm, 10),
        (CopiesIntoInSyncReplica, 11),
        (AnswersAfterDemotion, 9),
        (AddsBeforeWaiting, 10),
        (RemovalKeepsTerm, 12),
        (RestartsAfterReady, 13),
        (RestartKeepsRecords, 13),
    ] {
        assert!(
            fails!(
                format!("seeded mistake {mistake:?}"),
                Cluster { mistake, ..scenarios[scenario].1 }
            ),
            "the mistake was not detected"
        );
    }
    assert!(
        count_stuck(&Cluster { mistake: NeverCancels, ..scenarios[0].1 }) > 0,
        "the mistake was not detected"
    );
}

fn check_register() {
    let register = |epochs, ballots, voters| Register { epochs, ballots, voters, mistake: Nothing };
    let registers = [
        ("register, one voter is replaced", register(2, 3, [0b0111, 0b1011])),
        ("register, one voter is replaced, three epochs", register(3, 2, [0b0111, 0b1011])),
        ("register, three voters", register(2, 3, [0b0111, 0b0111])),
        ("register, one voter becomes three", register(3, 3, [0b0001, 0b0111])),
        ("register, three voters become one", register(2, 3, [0b0111, 0b0001])),
        ("register, the only voter is replaced", register(3, 4, [0b0001, 0b0010])),
    ];
    registers
        .iter()
        .for_each(|(name, register)| assert!(!fails!(name, *register), "the register is unsafe"));
    for mistake in [
        VoterForgetsPromise,
        VoterForgetsRecord,
        ReusesBallot,
        IgnoresAcceptedRecord,
        TrustsAcceptedRecord,
        NewVotersDecide,
        KeepsBallotForNewVoters,
        AnswersFromCommittedRecord,
        IgnoresVotersTerm,
        ConfigurationsMixed,
    ] {
        assert!(
            fails!(format!("seeded mistake {mistake:?}"), Register { mistake, ..registers[0].1 }),
            "the mistake was not detected"
        );
    }
}

fn check_locks() {
    let model = |is_semi_sync, ttl_max, budget| Locks {
        budget: LockBudget { grants: 3, ..budget },
        is_semi_sync,
        ttl_max,
        mistake: Nothing,
    };
    let failure = LockBudget { failures: 1, ..LockBudget::default() };
    let clients = LockBudget { renewals: 1, releases: 1, ..failure };
    let scenarios = [
        ("locks, async failover", model(false, 2, clients)),
        ("locks, semi-sync failover", model(true, 2, LockBudget { drops: 1, ..clients })),
        ("locks, a move and a failure", model(false, 2, LockBudget { moves: 1, ..failure })),
        ("locks, two failures", model(false, 1, LockBudget { failures: 2, ..failure })),
        ("locks, to semi-sync", model(false, 2, LockBudget { mode_changes: 1, ..failure })),
        ("locks, to async", model(true, 2, LockBudget { mode_changes: 1, ..failure })),
        ("locks, a lower maximum", model(false, 3, LockBudget { ttl_changes: 1, ..failure })),
        ("locks, a higher maximum", model(false, 1, LockBudget { ttl_changes: 2, ..failure })),
        ("locks, a restart and a failure", model(true, 2, LockBudget { restarts: 1, ..failure })),
    ];
    scenarios.iter().for_each(|(name, model)| assert!(!fails!(name, *model), "locks are unsafe"));
    for (mistake, scenario) in [
        (TokenLacksEpoch, 2),
        (GrantsWithoutLease, 0),
        (RenewsWhileQuiet, 0),
        (RenewalShortens, 0),
        (ReleaseIgnoresToken, 0),
        (CopyEndsEarly, 1),
        (AsyncFailoverIsNotQuiet, 0),
        (LostGroupIsNotQuiet, 1),
        (PartialLoadIsNotQuiet, 8),
        (ModeChangeIsNotQuiet, 4),
        (LowerTtlIsForgotten, 6),
        (MoveEndsQuiet, 2),
        (QuietCountsFromCommit, 4),
        (QuietIgnoresLease, 0),
        (QuietForgetsDuration, 6),
    ] {
        let name = format!("seeded mistake {mistake:?}");
        let model = Locks { mistake, ..scenarios[scenario].1 };
        assert!(fails!(name, model), "the mistake was not detected");
    }
}
