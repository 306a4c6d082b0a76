//! The test plan of a seed: the nodes, their replication mode, and the faults.

use std::fmt;

use clap::ValueEnum;

use crate::proxy::Disturbance;
use crate::random::Random;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kind {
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

impl Kind {
    /// The disturbance of the links, if this fault is one.
    pub fn disturbance(self) -> Option<Disturbance> {
        Some(match self {
            Kind::Delay => Disturbance::Delay,
            Kind::Reorder => Disturbance::Reorder,
            Kind::Duplicate => Disturbance::Duplicate,
            Kind::Truncate => Disturbance::Truncate,
            Kind::Flip => Disturbance::Flip,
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
pub enum Mode {
    /// Immediately.
    Async,
    /// As soon as one replica has it.
    SemiSync,
    /// As soon as all replicas have it.
    All,
}

impl Mode {
    /// The value for `--replication-mode`.
    pub fn name(self) -> &'static str {
        match self {
            Mode::Async => "async",
            Mode::SemiSync => "semi-sync:1",
            Mode::All => "all",
        }
    }
}

/// The parameters of one run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The fault to inject.
    pub kind: Kind,
    /// The seed that determines everything else.
    pub seed: u64,
    /// When writes are acknowledged.
    pub mode: Mode,
    /// Number of workers of each node. The first node starts as the primary.
    pub workers: Vec<u32>,
    /// Whether links compress their batches.
    pub compress: bool,
    /// Number of clients that write.
    pub writers: u32,
    /// Number of faults.
    pub faults: u32,
}

impl Plan {
    /// The plan for this seed.
    pub fn new(kind: Kind, seed: u64) -> Plan {
        let mut random = Random::new(seed);
        let mode = match random.below(4) {
            0 if kind != Kind::Depose => Mode::Async,
            0 | 1 => Mode::SemiSync,
            _ => Mode::All,
        };
        let alone = kind == Kind::Namespace || kind == Kind::Depose && mode == Mode::SemiSync;
        let nodes = if alone { 2 } else { 2 + random.below(2) };
        Plan {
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
            Mode::Async => false,
            Mode::SemiSync => self.workers.len() == 2,
            Mode::All => true,
        }
    }

    /// Random numbers for the run.
    pub fn random(&self) -> Random {
        Random::new(!self.seed)
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Plan { kind, seed, mode, workers, compress, writers, faults } = self;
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
        let plans: Vec<Plan> = (0..200).map(|seed| Plan::new(Kind::KillPrimary, seed)).collect();
        for mode in [Mode::Async, Mode::SemiSync, Mode::All] {
            assert!(plans.iter().any(|plan| plan.mode == mode), "{mode:?}");
        }
        for plan in &plans {
            assert_eq!(plan.to_string(), Plan::new(plan.kind, plan.seed).to_string());
        }
        assert!(plans.iter().any(|plan| plan.mode == Mode::SemiSync && plan.workers.len() == 3));
        assert!((0..200).all(|seed| Plan::new(Kind::Depose, seed).may_depose()));
    }
}
