//! The pipeline's end of a link to another site: appends changes to the spool, and reports losses.

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use ringcache_replication::site::{SendMode, SiteAction};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::entry::Entry;
use super::link::SiteLink;
use super::remote::SiteMarks;
use super::spool::new_block;
use crate::change::{COPIED, Change, FIRST_COPY, unix_time};
use crate::error::{ErrorContext, Result};
use crate::gap::{Gap, GapKind};
use crate::pipeline::{LaterStep, Target, TargetWatch, WriteOutcome};

/// The length at which a block ends. Damage loses a whole block.
const BLOCK_BYTES: usize = 128 << 10;
/// A copy waits for the other site above this many bytes, because it delays new changes.
const COPY_BYTES_MAX: u64 = 32 << 20;
/// A site that has been silent for this time no longer slows down a copy.
const SILENCE_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const FULL_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct SiteTarget {
    link: Arc<SiteLink>,
    mode: SendMode,
    opened: Instant,
    /// Whether values have been dropped since the spool was last half empty.
    drops_values: bool,
}

fn is_copied(change: &Change) -> bool {
    matches!(change.cause, Some(COPIED | FIRST_COPY))
}

impl SiteTarget {
    pub fn new(link: Arc<SiteLink>, mode: SendMode) -> Self {
        Self { link, mode, opened: Instant::now(), drops_values: false }
    }

    fn is_answering(&self) -> bool {
        self.link.update(|counts| counts.replied_at).unwrap_or(self.opened).elapsed() < SILENCE_MAX
    }

    /// Why the spool cannot take `bytes` more, if it cannot.
    fn lack_of_room(&self, bytes: u64) -> Option<&'static str> {
        if self.link.waiting_bytes() >= 2 * self.link.bytes_max {
            return Some("has twice the size of `spool_max`");
        }
        (!self.link.spool.has_space(bytes)).then_some("has filled its disk")
    }

    fn append(&self, block: &mut Vec<u8>) -> Result<()> {
        let spool = &self.link.spool;
        let appended = spool.append(block, unix_time().as_millis() as u64);
        appended.or_retry(format_args!("cannot write to {}", spool.folder().display()))?;
        self.link.appended.notify_one();
        *block = new_block();
        Ok(())
    }

    fn note_dropped(&mut self, values: u64) {
        self.link.update(|counts| counts.dropped_values += values);
        if values > 0 && !std::mem::replace(&mut self.drops_values, true) {
            tracing::warn!(
                "{}: the spool has reached `spool_max`, so further values only remove older ones \
                 at the other site. `ringcache-bridge compare --repair` copies them later",
                self.link.cx.name
            );
        }
        self.drops_values &= values > 0 || self.link.waiting_bytes() > self.link.bytes_max / 2;
    }
}

#[async_trait(?Send)]
impl Target for SiteTarget {
    async fn wait_for_room(&mut self, changes: &[Change]) {
        let (link, bytes) = (&self.link, changes.iter().map(|it| it.bytes() as u64 + 64).sum());
        if let Some(lack) = self.lack_of_room(bytes) {
            tracing::error!(
                "{}: the spool {lack}, so no changes are read until the other site has received \
                 some. The nodes keep them only as long as their memory allows",
                link.cx.name
            );
            link.update(|counts| counts.is_full = true);
            while self.lack_of_room(bytes).is_some() {
                tokio::time::sleep(FULL_POLL_INTERVAL).await;
            }
        }
        link.update(|counts| counts.is_full = false);
        // Behind a long backlog, it is enough that the spool shrinks.
        let (enough, limit) = (link.needed() + 2 * bytes, COPY_BYTES_MAX.min(link.bytes_max / 2));
        while link.waiting_bytes() > limit
            && link.needed() < enough
            && self.is_answering()
            && changes.iter().any(is_copied)
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn write(&mut self, changes: &[Change]) -> Result<WriteOutcome> {
        let (mut block, mut dropped, is_answering) = (new_block(), 0, self.is_answering());
        let mut room = self.link.bytes_max.saturating_sub(self.link.waiting_bytes());
        for (at, change) in changes.iter().enumerate() {
            let mut entry = Entry::of(change, self.mode);
            if entry.has_value() && room == 0 && !(is_copied(change) && is_answering) {
                (entry, dropped) = (entry.as_removal(SiteAction::Invalidate), dropped + 1);
            }
            let before = block.len();
            entry.encode(&mut block);
            room = room.saturating_sub((block.len() - before) as u64);
            if block.len() >= BLOCK_BYTES || at + 1 == changes.len() {
                self.append(&mut block)?;
            }
        }
        self.note_dropped(dropped);
        Ok(WriteOutcome::default())
    }

    fn syncer(&self) -> Option<LaterStep> {
        let link = Arc::clone(&self.link);
        Some(Box::new(move || {
            link.spool
                .sync()
                .or_stop(format_args!("cannot write to {}", link.spool.folder().display()))
        }))
    }
}

/// The target of a dry run, which writes nothing.
pub(super) struct NoTarget;

#[async_trait(?Send)]
impl Target for NoTarget {
    async fn write(&mut self, _: &[Change]) -> Result<WriteOutcome> {
        unreachable!("a dry run prints its changes")
    }
}

/// Reports what the sender has found, without waiting for the other site.
pub(super) struct SiteWatch {
    pub link: Arc<SiteLink>,
    pub mode: SendMode,
    pub refills: bool,
}

#[derive(Deserialize, Serialize)]
struct SpoolMark {
    /// The ID of the spool, and its number of damages.
    spool: [u64; 2],
    site: Option<SiteMarks>,
}

#[async_trait(?Send)]
impl TargetWatch for SiteWatch {
    async fn look(&mut self, known: Option<&Value>) -> Result<(Value, Option<Gap>)> {
        let mut news = self.link.news();
        news.failure.take().map_or(Ok(()), Err)?;
        let mut mark = SpoolMark { spool: self.link.spool.losses(), site: news.marks.clone() };
        let Some(known) = known.and_then(|known| SpoolMark::deserialize(known).ok()) else {
            return Ok((serde_json::json!(mark), None));
        };
        let sites = mark.site.take().zip(known.site.as_ref());
        let has_lost = sites.as_ref().is_some_and(|(now, known)| now.has_lost_records_since(known));
        let merged = sites.map(|(now, known)| now.merged(known));
        mark.site = merged.or(news.marks.clone()).or(known.site);
        let folder = self.link.spool.folder().display();
        let gap = if mark.spool[0] != known.spool[0] || mark.spool[1] > known.spool[1] {
            Some(Gap::in_source(format!("the spool {folder} was damaged or removed")))
        } else {
            let gap =
                || Gap::new(GapKind::LostRecords, "the other site has lost a group or is new");
            if has_lost && self.mode == SendMode::Values && !self.refills {
                tracing::warn!(
                    "{}: the other site has lost a group or is new, and misses those keys until \
                     they change. With `refill = true` in `to`, they would be copied again",
                    self.link.cx.name
                );
            }
            (has_lost && self.refills).then(gap)
        };
        Ok((serde_json::json!(mark), gap))
    }
}
