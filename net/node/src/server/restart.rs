//! Decides which saved records a start may load: all that are still true, and nothing else. It
//! makes no system calls. `docs/reference/memory-files.md` has its rules as a table.
//!
//! A key is in memory or on flash, never in both, so each tier is right without the other. But its
//! records are outdated once any later process has served the same clients.

pub(super) mod companion;
mod connections;
pub(super) mod trace;

/// The end of a process whose records were kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StopTime {
    /// The Unix time in milliseconds.
    pub at: u64,
    /// The saved clock, which is equal in the files of one stop.
    pub clock: Vec<u8>,
}

/// What the files of a tier show.
#[derive(Clone, Debug, Default)]
pub(super) struct TierFiles {
    /// The stop after which they have not been used.
    pub stop: Option<StopTime>,
    /// Otherwise, a Unix time in milliseconds at which a process has used them.
    pub used_at: Option<u64>,
    /// Whether this start has the tier, and its flags and files fit the saved records.
    pub is_loadable: bool,
}

/// All that a start knows.
#[derive(Clone, Debug, Default)]
pub(super) struct RestartFacts {
    pub memory: TierFiles,
    pub flash: TierFiles,
    /// The stop of the memory file has left records on flash.
    pub had_flash: bool,
    /// The disk has not taken all of them in time.
    pub was_incomplete: bool,
    /// The times of stops after which another process has served this address.
    pub outdated: Vec<u64>,
    /// The times of stops that are older than `--downtime-max`.
    pub expired: Vec<u64>,
    /// The time of a stop that the state folder should list, but does not.
    pub unlisted: Option<u64>,
    /// This process replicates, or the one that has saved the flash did.
    pub replicates: bool,
    /// The node is in a cluster whose groups have replicas.
    pub has_replicas: bool,
}

/// Why saved records are not loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Discard {
    #[error("another process has served this address since they were saved")]
    Served,
    #[error(
        "they are older than --downtime-max (by default 1h, and 1m after a crash), so clients may \
         have changed their keys on another server"
    )]
    Expired,
    #[error(
        "the state folder no longer lists them, so another process may have served this address \
         (--downtime-max 0 accepts that risk)"
    )]
    Unlisted,
    #[error("a process has used the flash file without them since they were saved")]
    FlashUsed,
    #[error("a process has used the memory file without them since they were saved")]
    MemoryUsed,
    #[error("a node that replicates keeps its records only with -e")]
    NeedsMemory,
    #[error("the records on flash are lost, and another node of the cluster may have them")]
    NeedsFlash,
}

/// What a start does with the saved records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StartPlan {
    pub discards_memory: Option<Discard>,
    pub discards_flash: Option<Discard>,
}

/// The result of loading the tiers and the backups.
#[derive(Clone, Copy, Debug)]
pub(super) struct LoadedTiers {
    pub memory: bool,
    /// `None` without flash.
    pub flash: Option<bool>,
    pub is_empty: bool,
    pub has_backups: bool,
}

/// How far a node continues the process that has saved its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Continuity {
    /// Records of the last stop are missing, so replicas must keep theirs.
    pub lacks_records: bool,
    /// Whether the saved positions of replication are true. They claim the records of both tiers.
    pub keeps_positions: bool,
    /// The node has records of an earlier process, but not its memory of the keys that were
    /// written.
    pub ends_warming: bool,
    /// The time of the stop, if this start has all of its files.
    pub consumed: Option<u64>,
}

impl TierFiles {
    /// Whether a process has used these files after a stop of the other tier.
    fn is_later_than(&self, other: &StopTime) -> bool {
        match &self.stop {
            Some(own) => own != other && own.at >= other.at,
            None => self.used_at.is_some_and(|at| at > other.at),
        }
    }
}

impl RestartFacts {
    pub fn plan(&self) -> StartPlan {
        let Self { memory, flash, .. } = self;
        let outdated = |own: &TierFiles, other: &TierFiles, reason| {
            let stop = own.stop.as_ref()?;
            let reasons = [
                (other.is_later_than(stop), reason),
                (self.outdated.contains(&stop.at), Discard::Served),
                (self.expired.contains(&stop.at), Discard::Expired),
                (self.unlisted == Some(stop.at), Discard::Unlisted),
            ];
            reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
        };
        let mut discards_memory = outdated(memory, flash, Discard::FlashUsed);
        let mut discards_flash = outdated(flash, memory, Discard::MemoryUsed);
        // Both were saved together, so the clock was set back, or one file is an old copy.
        if self.had_flash && flash.stop.is_some() && flash.stop != memory.stop {
            discards_memory = Some(Discard::FlashUsed);
        }
        if self.has_replicas && self.lacks_flash(flash.is_loadable && discards_flash.is_none()) {
            discards_memory = discards_memory.or(Some(Discard::NeedsFlash));
        }
        let has_memory = memory.is_loadable && discards_memory.is_none();
        if self.replicates && !has_memory && flash.is_loadable {
            discards_flash = discards_flash.or(Some(Discard::NeedsMemory));
        }
        StartPlan { discards_memory, discards_flash }
    }

    /// The plan for flash, once it is known whether the memory file `is_loaded`.
    pub fn discards_flash(&self, is_loaded: bool) -> Option<Discard> {
        self.plan()
            .discards_flash
            .or((self.replicates && !is_loaded).then_some(Discard::NeedsMemory))
    }

    pub fn continuity(&self, loaded: LoadedTiers) -> Continuity {
        let has_flash = loaded.flash == Some(true);
        let is_partial = loaded.memory && self.lacks_flash(has_flash);
        let has_all = loaded.memory && (has_flash || !self.had_flash);
        Continuity {
            lacks_records: loaded.is_empty || is_partial,
            keeps_positions: loaded.memory && !is_partial && loaded.flash != Some(false),
            ends_warming: loaded.memory || !loaded.is_empty && !loaded.has_backups,
            consumed: self.memory.stop.as_ref().filter(|_| has_all).map(|stop| stop.at),
        }
    }

    /// Whether the records of the memory file are only a part of those of its stop.
    fn lacks_flash(&self, is_flash_loaded: bool) -> bool {
        self.was_incomplete || self.had_flash && !is_flash_loaded
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Copy, Debug, PartialEq)]
    enum End {
        Saved,
        Killed,
        /// Saved, and then the memory file is lost.
        Rebooted,
    }

    /// The files after some runs, and the number of the last run.
    #[derive(Clone, Default)]
    struct Machine {
        facts: RestartFacts,
        runs: u64,
    }

    impl Machine {
        /// Runs a node with these tiers. Returns which of them it has loaded.
        fn run(&mut self, [memory, flash]: [bool; 2], end: End, has_trace: bool) -> [bool; 2] {
            let facts = &mut self.facts;
            facts.memory.is_loadable = memory && facts.memory.stop.is_some();
            facts.flash.is_loadable = flash && facts.flash.stop.is_some();
            let mut seen = facts.clone();
            if !memory {
                (seen.memory, seen.had_flash) = (TierFiles::default(), false);
            }
            if !flash && !seen.had_flash {
                seen.flash = TierFiles::default();
            }
            let plan = seen.plan();
            let loaded = [
                seen.memory.is_loadable && plan.discards_memory.is_none(),
                seen.flash.is_loadable && plan.discards_flash.is_none(),
            ];
            let is_empty = loaded == [false; 2];
            let next = seen.continuity(LoadedTiers {
                memory: loaded[0],
                flash: flash.then_some(loaded[1]),
                is_empty,
                has_backups: false,
            });
            let is_whole = loaded == [true, seen.had_flash];
            assert_eq!((next.ends_warming, next.consumed.is_some()), (!is_empty, is_whole));
            assert!(is_whole || !next.keeps_positions && (next.lacks_records || !loaded[0]));
            self.runs += 1;
            let at = 10 * self.runs;
            let stop = (end != End::Killed).then(|| StopTime { at, clock: vec![at as u8] });
            let used = TierFiles { stop, used_at: Some(at - 5), is_loadable: false };
            facts.outdated.extend(has_trace.then_some(at - 10));
            if seen.had_flash && !flash {
                facts.flash.stop = None;
            }
            if flash {
                facts.flash = used.clone();
            }
            if memory {
                (facts.memory, facts.had_flash) = (used, flash && end == End::Saved);
            }
            if end == End::Rebooted {
                (facts.memory, facts.had_flash) = (TierFiles::default(), false);
            }
            loaded
        }
    }

    /// Goal: after any three runs, a start loads a tier exactly if the last run has saved it.
    /// Without the trace, that holds if the last run has left a file that this start reads.
    #[test]
    fn a_start_loads_what_the_last_run_has_saved_and_nothing_else() {
        const TIERS: [[bool; 2]; 4] = [[false, false], [true, false], [false, true], [true, true]];
        let ends = [End::Saved, End::Killed, End::Rebooted];
        let runs: Vec<_> = TIERS.iter().flat_map(|tiers| ends.map(|end| (*tiers, end))).collect();
        for (number, has_trace) in (0..12 * 12 * 12).flat_map(|it| [(it, true), (it, false)]) {
            let history = [number / 144, number / 12 % 12, number % 12].map(|at| runs[at]);
            let mut machine = Machine::default();
            history.iter().for_each(|(tiers, end)| _ = machine.run(*tiers, *end, has_trace));
            let ([memory, flash], end) = history[2];
            let saved = [memory && end == End::Saved, flash && end != End::Killed];
            for tiers in TIERS {
                let loaded = machine.clone().run(tiers, End::Killed, has_trace);
                let is_visible = tiers[0] && memory && end != End::Rebooted || tiers[1] && flash;
                let expected = [0, 1].map(|tier| tiers[tier] && saved[tier]);
                assert!(loaded == expected || !has_trace && !is_visible, "{history:?} {tiers:?}");
            }
        }
    }

    #[test]
    fn a_node_that_replicates_keeps_flash_only_with_memory_and_a_cluster_needs_both() {
        let stop = Some(StopTime { at: 1, clock: vec![1] });
        let tier = |is_loadable| TierFiles { stop: stop.clone(), used_at: None, is_loadable };
        let plan = |memory, flash, has_replicas| {
            let (memory, flash, common) = (tier(memory), tier(flash), RestartFacts::default());
            let (had_flash, replicates) = (true, true);
            let facts =
                RestartFacts { memory, flash, had_flash, replicates, has_replicas, ..common };
            (facts.plan().discards_memory, facts.plan().discards_flash)
        };
        assert_eq!(plan(true, true, true), (None, None));
        assert_eq!(plan(false, true, false), (None, Some(Discard::NeedsMemory)));
        assert_eq!(plan(true, false, false), (None, None));
        assert_eq!(plan(true, false, true), (Some(Discard::NeedsFlash), None));
    }
}
