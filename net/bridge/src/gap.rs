//! Gaps: changes that a pipeline has missed, or that its target has lost. Each end finds its own
//! gaps. This module decides what follows, for all of them.

use serde::{Deserialize, Serialize};

use crate::change::{Action, Change, Condition};
use crate::error::{Error, Result};
use crate::progress::Progress;

/// The `on_gap` setting of a source.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum OnGap {
    /// Deletes the pipeline's keys if they may be old, and reads again what the source has.
    Copy,
    /// Like `Copy`, but deletes nothing.
    Keep,
    Stop,
    /// Only for another site, where `Copy` deletes nothing: empties it if its keys may be old.
    Flush,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum GapKind {
    /// The source no longer has changes that were never read.
    MissedChanges,
    /// The target has lost records. Those that it still has are current.
    LostRecords,
    /// The target has returned to an earlier state.
    LostChanges,
}

#[derive(Debug, PartialEq)]
pub(crate) struct Gap {
    pub(crate) kind: GapKind,
    /// The event that caused the gap. It begins a sentence in the log.
    pub(crate) cause: String,
}

/// What a source must do about a gap, in addition to reading again what it still has.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
pub(crate) struct Repair {
    pub(crate) deletes_keys: bool,
    /// The target has only lost records, so another site accepts them like those of a first copy.
    #[serde(skip)]
    pub(crate) refills: bool,
}

impl Gap {
    pub(crate) fn new(kind: GapKind, cause: impl Into<String>) -> Self {
        Self { kind, cause: cause.into() }
    }

    pub(crate) fn in_source(cause: impl Into<String>) -> Self {
        Self::new(GapKind::MissedChanges, cause)
    }

    /// Counts and logs a gap that nothing can repair.
    pub(crate) fn report(&self, name: &str, progress: &Progress) {
        progress.update(|counts| counts.gaps += 1);
        tracing::warn!(
            "{name}: {}, so changes may be missed: the target may keep old values",
            self.cause
        );
    }

    /// Counts and logs the gap. Errors: `on_gap` is `Stop`.
    pub(crate) fn handle(&self, on_gap: OnGap, name: &str, progress: &Progress) -> Result<Repair> {
        progress.update(|counts| counts.gaps += 1);
        let effect = match self.kind {
            GapKind::MissedChanges => "changes were missed",
            GapKind::LostRecords => "records are missing",
            GapKind::LostChanges => "the last changes may be lost",
        };
        let gap = format!("{}, so {effect}", self.cause);
        let may_be_old = self.kind != GapKind::LostRecords;
        match on_gap {
            OnGap::Stop => Err(Error::fatal(format!(
                "{gap}: set on_gap = \"copy\" in `from` to repair the target, or \"keep\" to \
                 accept old values in it"
            ))),
            OnGap::Keep if may_be_old => {
                tracing::warn!("{name}: {gap}: continuing; the target may keep old values");
                Ok(Repair { deletes_keys: false, refills: false })
            }
            OnGap::Flush if may_be_old => {
                tracing::warn!("{name}: {gap}: flushing the other site");
                Ok(Repair { deletes_keys: true, refills: false })
            }
            OnGap::Copy | OnGap::Keep | OnGap::Flush => {
                tracing::warn!("{name}: {gap}: repairing the target with what the source has");
                Ok(Repair { deletes_keys: may_be_old, refills: !may_be_old })
            }
        }
    }
}

impl Repair {
    /// The change that deletes the keys with `prefix`, if this repair needs it.
    pub(crate) fn clear(self, prefix: &str) -> Option<Change> {
        self.deletes_keys.then(|| Change::new(prefix.to_owned(), Action::Clear, Condition::Newest))
    }
}
