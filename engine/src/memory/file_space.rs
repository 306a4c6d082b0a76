//! Allocates and frees the blocks of a memory file.
//!
//! At first, each caller makes these system calls itself, which suits tmpfs. On a disk they wait
//! for the journal. There one thread makes all of them: freed pages keep their blocks for the next
//! use, and new ones get them ahead of time. The thread also makes the first write to each new
//! page, at which the file system changes the time of the file.

use std::io;
use std::ops::Range;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::sync::{Mutex, MutexGuard, OnceLock};

use super::unused_pages::UnusedPages;
use super::{BackingFile, inner_pages, page_bytes};

const QUEUED_JOBS_MAX: usize = 16;

/// Work for the thread of [`FileSpace::serve`].
pub(crate) enum SpaceJob {
    /// The sender waits for these pages.
    Take(Range<u32>, SyncSender<io::Result<()>>),
    /// These pages will probably be taken next.
    Prepare(Range<u32>),
    /// Pages have become spare.
    Trim,
    Stop,
}

pub(crate) struct FileSpace {
    pub(crate) file: BackingFile,
    unused: Mutex<UnusedPages>,
    jobs: OnceLock<SyncSender<SpaceJob>>,
    /// The bytes of the file system that records must leave to other programs.
    pub(crate) reserve: OnceLock<u64>,
}

fn pages_of(bytes: Range<u64>) -> Range<u32> {
    let number = |page: u64| page.try_into().unwrap_or(u32::MAX);
    number(bytes.start / page_bytes())..number(bytes.end.div_ceil(page_bytes()))
}

fn bytes_of(pages: &Range<u32>) -> Range<u64> {
    u64::from(pages.start) * page_bytes()..u64::from(pages.end) * page_bytes()
}

impl FileSpace {
    /// Only the first `used` bytes of the file have blocks.
    pub(crate) fn new(file: BackingFile, used: u64) -> Self {
        let mut unused = UnusedPages::default();
        unused.add_hole(pages_of(0..used).end..u32::MAX);
        Self { file, unused: Mutex::new(unused), jobs: OnceLock::new(), reserve: OnceLock::new() }
    }

    fn unused(&self) -> MutexGuard<'_, UnusedPages> {
        self.unused.lock().expect("a panic ends the process")
    }

    /// Whether the file system keeps its reserve if this range gets blocks.
    pub(super) fn has_room_for(&self, bytes: Range<u64>) -> bool {
        let Some(reserve) = self.reserve.get() else { return true };
        let needed = reserve + (bytes.end - bytes.start);
        self.unused().last_hole(&pages_of(bytes)).is_none()
            || self.file.free_bytes().ok().is_none_or(|free| free >= needed)
    }

    /// Makes a range writable without a signal. The caller may soon need `ahead` further bytes.
    pub(crate) fn take(&self, bytes: Range<u64>, ahead: u64) -> io::Result<()> {
        let pages = pages_of(bytes.clone());
        let Some(jobs) = self.jobs.get() else { return self.allocate(&pages) };
        let is_taken = self.unused().try_take(&pages);
        if !is_taken {
            let (reply, result) = mpsc::sync_channel(1);
            _ = jobs.send(SpaceJob::Take(pages.clone(), reply));
            // Without a reply, the thread has ended.
            result.recv().unwrap_or_else(|_| self.allocate(&pages))?;
        }
        self.prepare(bytes.end, ahead);
        Ok(())
    }

    /// Lets the thread allocate `bytes` from `offset` on, if their first half has a hole.
    pub(super) fn prepare(&self, offset: u64, bytes: u64) {
        if let Some(jobs) = self.jobs.get()
            && self.unused().last_hole(&pages_of(offset..offset + bytes / 2)).is_some()
        {
            _ = jobs.try_send(SpaceJob::Prepare(pages_of(offset..offset + bytes)));
        }
    }

    /// Frees the whole pages inside a range that nobody uses. Their contents are then undefined.
    pub(super) fn give(&self, bytes: Range<u64>) {
        let pages = pages_of(inner_pages(bytes.start, bytes.end - bytes.start));
        match self.jobs.get() {
            _ if pages.is_empty() => {}
            Some(jobs) => {
                self.unused().add_spare(pages);
                _ = jobs.try_send(SpaceJob::Trim);
            }
            None => {
                self.unused().add_hole(pages.clone());
                self.punch(&pages);
            }
        }
    }

    fn allocate(&self, pages: &Range<u32>) -> io::Result<()> {
        let result = self.file.allocate(bytes_of(pages));
        match result {
            Ok(()) => self.unused().take(pages),
            // The file system may have allocated a part of them.
            Err(_) => self.holes(pages.clone()).for_each(|hole| self.punch(&hole)),
        }
        result
    }

    /// If this fails, the file only uses more space than necessary.
    fn punch(&self, pages: &Range<u32>) {
        _ = self.file.punch(bytes_of(pages));
    }

    fn holes(&self, mut pages: Range<u32>) -> impl Iterator<Item = Range<u32>> {
        std::iter::from_fn(move || {
            self.unused().last_hole(&pages).inspect(|it| pages.end = it.start)
        })
    }

    pub(crate) fn is_delegated(&self) -> bool {
        self.jobs.get().is_some()
    }

    /// Leaves all further system calls to [`FileSpace::serve`]. Nobody may use the file during this
    /// call. `None` the second time.
    pub(crate) fn delegate(&self) -> Option<Receiver<SpaceJob>> {
        let (jobs, received) = mpsc::sync_channel(QUEUED_JOBS_MAX);
        self.jobs.set(jobs).ok().map(|()| received)
    }

    /// Runs until [`FileSpace::stop`]. `touch` writes a zero at an unused offset of a mapping.
    pub(crate) fn serve(
        &self,
        jobs: Receiver<SpaceJob>,
        spare_bytes_max: impl Fn() -> u64,
        touch: impl Fn(u64),
    ) {
        for job in &jobs {
            let spare_max = pages_of(0..spare_bytes_max()).end;
            match job {
                SpaceJob::Take(pages, reply) => {
                    let fill =
                        || self.holes(pages.clone()).try_for_each(|it| self.fill(it, &touch));
                    let filled = fill().or_else(|_| {
                        self.trim(0);
                        fill()
                    });
                    _ = reply.send(filled.map(|()| self.unused().take(&pages)));
                }
                SpaceJob::Prepare(pages) => {
                    let fits = |hole: &Range<u32>| {
                        self.unused().spare_count() + hole.len() as u32 <= spare_max / 4 * 3
                    };
                    _ = self.holes(pages).take_while(fits).try_for_each(|it| self.fill(it, &touch));
                }
                SpaceJob::Trim => {}
                SpaceJob::Stop => return self.trim(0),
            }
            self.trim(spare_max);
        }
    }

    pub(crate) fn stop(&self) {
        _ = self.jobs.get().map(|jobs| jobs.send(SpaceJob::Stop));
    }

    /// Turns a hole into spare pages.
    fn fill(&self, hole: Range<u32>, touch: impl Fn(u64)) -> io::Result<()> {
        self.file.allocate(bytes_of(&hole)).inspect_err(|_| self.punch(&hole))?;
        bytes_of(&hole).step_by(page_bytes() as usize).for_each(touch);
        self.unused().add_spare(hole);
        Ok(())
    }

    fn trim(&self, spare_max: u32) {
        std::iter::from_fn(|| self.unused().next_surplus(spare_max)).for_each(|it| self.punch(&it));
    }
}
