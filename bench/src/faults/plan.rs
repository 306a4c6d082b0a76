//! The test plan of a seed: the nodes, their replication mode, and the faults.

use std::fmt;

use clap::ValueEnum;
use ringcache_test_support::proxy::LinkFault;

use crate::random::Random;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum FaultKind {
    /// Kill the primary with SIGKILL, promote the most advanced replica, and let the others
    /// replicate it
    KillPrimary,
    /// Kill a replica with SIGKILL and restart it
    KillReplica,
    /// Stop any node with SIGSTOP for longer than the timeout of a link
    Stop,
    /// Stop the primary with SIGSTOP, and continue it after another node was promoted (never with
    /// `async`)
    Depose,
    /// Cut the links and restore them
    Cut,
    /// Take the network interface between the nodes down and up again (root only)
    Namespace,
    /// Delay the data of the links
    Delay,
    /// Reorder the data of the links
    Reorder,
    /// Duplicate data of the links
    Duplicate,
    /// Truncate data of the links
    Truncate,
    /// Flip bits in the data of the links
    Flip,
    /// Several of these faults, some at the same time
    Mixed,
}

impl FaultKind {
    /// The disturbance of the links, if this fault is one.
    pub fn disturbance(self) -> Option<LinkFault> {
        Some(match self {
            FaultKind::Delay => LinkFault::Delay,
            FaultKind::Reorder => LinkFault::Reorder,
            FaultKind::Duplicate => LinkFault::Duplicate,
            FaultKind::Truncate => LinkFault::Truncate,
            FaultKind::Flip => LinkFault::Flip,
            _ => return None,
        })
    }

    /// Name on the command line.
    pub fn name(self) -> String {
        self.to_possible_value().expect("no kind is hidden").get_name().to_string()
    }
}

/// When a write is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteMode {
    /// Immediately.
    Async,
    /// As soon as one replica has it.
    SemiSync,
    /// As soon as all replicas have it.
    All,
}

impl WriteMode {
    /// The value for `--replication-mode`.
    pub fn name(self) -> &'static str {
        match self {
            WriteMode::Async => "async",
            WriteMode::SemiSync => "semi-sync:1",
            WriteMode::All => "all",
        }
    }
}

/// The parameters of one run.
#[derive(Clone, Debug)]
pub struct FaultPlan {
    /// The fault to inject.
    pub kind: FaultKind,
    /// The seed that determines everything else.
    pub seed: u64,
    /// When writes are acknowledged.
    pub mode: WriteMode,
    /// Number of workers of each node. The first node starts as the primary.
    pub workers: Vec<u32>,
    /// Whether links compress their batches.
    pub compress: bool,
    /// Number of clients that write.
    pub writers: u32,
    /// Number of faults.
    pub faults: u32,
}

impl FaultPlan {
    /// The plan for this seed.
    pub fn new(kind: FaultKind, seed: u64) -> FaultPlan {
        let mut random = Random::new(seed);
        let mode = match random.below(4) {
            0 if kind != FaultKind::Depose => WriteMode::Async,
            0 | 1 => WriteMode::SemiSync,
            _ => WriteMode::All,
        };
        let alone = kind == FaultKind::Namespace
            || kind == FaultKind::Depose && mode == WriteMode::SemiSync;
        let nodes = if alone { 2 } else { 2 + random.below(2) };
        FaultPlan {
            kind,
            seed,
            mode,
            workers: (0..nodes).map(|_| 1 + random.below(3)).collect(),
            compress: random.below(2) == 0,
            writers: 1 + random.below(3),
            faults: 1 + random.below(3),
        }
    }

    /// Whether a stopped primary can be replaced without losing writes. That requires that it
    /// cannot acknowledge writes after it resumes. That is not the case in asynchronous mode, or
    /// while enough other replicas still follow it.
    pub fn may_depose(&self) -> bool {
        match self.mode {
            WriteMode::Async => false,
            WriteMode::SemiSync => self.workers.len() == 2,
            WriteMode::All => true,
        }
    }

    /// Random numbers for the run.
    pub fn random(&self) -> Random {
        Random::new(!self.seed)
    }
}

impl fmt::Display for FaultPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let FaultPlan { kind, seed, mode, workers, compress, writers, faults } = self;
        write!(
            f,
            "{} seed {seed}: {}, workers {workers:?}, compress {compress}, {writers} writers, \
             {faults} faults",
            kind.name(),
            mode.name()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plans_depend_only_on_the_seed_and_cover_all_modes() {
        let plans: Vec<FaultPlan> =
            (0..200).map(|seed| FaultPlan::new(FaultKind::KillPrimary, seed)).collect();
        for mode in [WriteMode::Async, WriteMode::SemiSync, WriteMode::All] {
            assert!(plans.iter().any(|plan| plan.mode == mode), "{mode:?}");
        }
        for plan in &plans {
            assert_eq!(plan.to_string(), FaultPlan::new(plan.kind, plan.seed).to_string());
        }
        assert!(
            plans.iter().any(|plan| plan.mode == WriteMode::SemiSync && plan.workers.len() == 3)
        );
        assert!((0..200).all(|seed| FaultPlan::new(FaultKind::Depose, seed).may_depose()));
    }
}
