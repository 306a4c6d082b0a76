//! The state that a pipeline shares with the threads that send and tidy its spool.

use std::ops::Deref;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use super::remote::SiteMarks;
use super::spool::Spool;
use crate::change::unix_time;
use crate::error::{Error, ErrorContext, Result};
use crate::pipeline::{PipelineContext, spawn_thread};
use crate::progress::SiteCounts;

const TIDY_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct SiteLink {
    pub cx: PipelineContext,
    pub spool: Spool,
    /// `spool_max`.
    pub bytes_max: u64,
    /// Wakes the sender.
    pub appended: Notify,
    /// The offsets before which the other site has executed all blocks once, and as often as
    /// needed.
    confirmed: AtomicU64,
    needed: AtomicU64,
    news: Mutex<SenderNews>,
    is_closed: AtomicBool,
}

/// What the sender has learned for the pipeline.
#[derive(Default)]
pub(super) struct SenderNews {
    pub marks: Option<SiteMarks>,
    /// The reason why the sender has given up.
    pub failure: Option<Error>,
}

/// Ends the threads of a link when it is dropped.
pub(super) struct LinkOwner(pub Arc<SiteLink>);

impl Deref for LinkOwner {
    type Target = Arc<SiteLink>;

    fn deref(&self) -> &Arc<SiteLink> {
        &self.0
    }
}

impl Drop for LinkOwner {
    fn drop(&mut self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }
}

impl SiteLink {
    /// Opens the spool, and starts the thread that tidies it.
    pub fn open(folder: &Path, bytes_max: u64, cx: &PipelineContext) -> Result<Arc<Self>> {
        let spool =
            Spool::open(folder).or_stop(format_args!("cannot open {}", folder.display()))?;
        let link = Arc::new(Self {
            cx: cx.clone(),
            bytes_max,
            appended: Notify::new(),
            confirmed: spool.released().into(),
            needed: spool.released().into(),
            spool,
            news: Mutex::default(),
            is_closed: AtomicBool::new(false),
        });
        link.update(|counts| counts.spool_bytes_max = bytes_max);
        let tidied = Arc::clone(&link);
        spawn_thread("spool", move || tidied.tidy())?;
        Ok(link)
    }

    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    pub fn news(&self) -> MutexGuard<'_, SenderNews> {
        self.news.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn update<T>(&self, change: impl FnOnce(&mut SiteCounts) -> T) -> T {
        self.cx.progress.update(|counts| change(counts.site.get_or_insert_default()))
    }

    pub fn set_progress(&self, confirmed: u64, needed: u64) {
        self.confirmed.store(confirmed, Ordering::Relaxed);
        self.needed.store(needed, Ordering::Relaxed);
    }

    /// The offset of the first block that the other site still needs.
    pub fn needed(&self) -> u64 {
        self.needed.load(Ordering::Relaxed)
    }

    /// The bytes that count against `spool_max`.
    pub fn waiting_bytes(&self) -> u64 {
        self.spool.end().saturating_sub(self.needed())
    }

    fn tidy(&self) {
        let (mut saved, mut is_failing) = (0, false);
        while !self.is_closed() {
            let appended_at = self.spool.appended_at(self.confirmed.load(Ordering::Relaxed));
            let age = appended_at.map(|at| unix_time().saturating_sub(Duration::from_millis(at)));
            let bytes = self.waiting_bytes();
            self.update(|counts| {
                (counts.spool_bytes, counts.spool_age) = (bytes, age.unwrap_or_default())
            });
            // New changes count for more than those that are kept for a failover.
            let is_disk_full = !self.spool.has_space(0) || self.update(|counts| counts.is_full);
            if is_disk_full || self.spool.end() - self.spool.released() > 2 * self.bytes_max {
                self.spool.release(self.needed());
            }
            match self.spool.tidy(saved) {
                Ok(released) => (saved, is_failing) = (released, false),
                Err(_) if std::mem::replace(&mut is_failing, true) => {}
                Err(error) => tracing::warn!("{}: cannot tidy the spool: {error}", self.cx.name),
            }
            std::thread::sleep(TIDY_INTERVAL);
        }
    }
}
