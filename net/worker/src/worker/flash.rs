//! Runs the I/O of the flash tier for a worker's shard and reader, and passes requests between
//! readers and the owners of records.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use ringcache_engine::{FlashIo, FlashRequest, OncePerSecond};
use ringcache_uring::driver::{Driver, Wait};
use ringcache_uring::wakers::Wakers;

use super::Local;
use super::message::WorkerMessage;
use crate::shared::WorkerShared;

/// Longest sleep while writes wait for the disk, because no event reports a slow disk.
const WAIT_CHECK_PAUSE: Duration = Duration::from_millis(10);
/// Time limit for the last writes when the node stops, and if it will save its records.
const STOP_TIME_MAX: Duration = Duration::from_secs(5);
const SAVE_TIME_MAX: Duration = Duration::from_secs(120);
/// With `demotes_everything`: turns for which a record that was loaded stays in memory.
const TURNS_AFTER_LOAD: u32 = 4;

/// Call [`WorkerFlash::begin_turn`] before sessions run, and [`WorkerFlash::end_turn`] after the
/// shard's maintenance.
#[derive(Default)]
pub(super) struct WorkerFlash {
    /// Requests for this shard that are not done, with the workers that sent them.
    requests: Vec<(u16, Box<FlashRequest>)>,
    /// The shard has advanced since writes and requests were last repeated.
    has_advanced: bool,
    has_woken: bool,
    /// I/O of the shard that has not completed.
    in_flight: usize,
    errors: OncePerSecond,
    /// The corrupted records that have been logged.
    corrupted: u64,
    /// With `demotes_everything`: the turns until all records are demoted again.
    demotes_in: Option<u32>,
}

impl WorkerFlash {
    pub fn of(shared: &WorkerShared) -> Option<Box<Self>> {
        let demotes_in = shared.flash.as_ref()?.demotes_everything.then_some(0);
        Some(Box::new(Self { demotes_in, ..Self::default() }))
    }

    /// Returns completed I/O to the engine.
    pub fn begin_turn(&mut self, local: &mut Local, driver: &mut Driver) {
        let in_flight = self.in_flight;
        self.take_completions(local, driver);
        if self.in_flight < in_flight {
            local.shard.poll_flash(local.now);
            self.has_advanced |= local.shard.take_flash_progress();
        }
        if std::mem::take(&mut self.has_advanced) {
            local.reader.wake_shard_waiters();
            for (worker, request) in std::mem::take(&mut self.requests) {
                self.serve(worker, request, local);
            }
        }
    }

    fn take_completions(&mut self, local: &mut Local, driver: &mut Driver) {
        while let Some((io, result)) = driver.take_file_completion() {
            if result.as_ref().ok() != Some(&io.bytes().len()) {
                self.log_error(&io, &result, local);
            }
            if io.is_of_reader() {
                local.reader.finish_flash_io(io, &result);
            } else {
                self.in_flight -= 1;
                local.shard.finish_flash_io(io, &result, local.now);
            }
        }
    }

    #[cold]
    fn log_error(&self, io: &FlashIo, result: &std::io::Result<usize>, local: &Local) {
        let (Some(unlogged), Some(flash)) =
            (self.errors.admit(local.now.seconds), &local.shared.flash)
        else {
            return;
        };
        let (path, verb) =
            (flash.paths[io.file()].display(), if io.is_write() { "write" } else { "read" });
        let cause = match result {
            Ok(bytes) => format!("only {bytes} of {} bytes were transferred", io.bytes().len()),
            Err(error) => error.to_string(),
        };
        tracing::warn!(
            unlogged,
            "cannot {verb} the flash file {path}, so records are lost: {cause}"
        );
    }

    /// Works on a request of a worker's reader, and returns it when it is done.
    pub fn serve(&mut self, worker: u16, mut request: Box<FlashRequest>, local: &mut Local) {
        if let Some(turns) = self.demotes_in.as_mut().filter(|_| request.is_load()) {
            *turns = TURNS_AFTER_LOAD;
        }
        if !local.shard.serve_flash_request(&mut request, local.now) {
            self.requests.push((worker, request));
        } else if worker == local.number {
            local.reader.finish_flash_request(*request);
            self.has_woken = true;
        } else if request.needs_reply() {
            local.outbox.send(worker, WorkerMessage::FlashServed(request));
        }
    }

    /// Starts the I/O that this turn has asked for. Returns whether maintenance is left.
    pub fn end_turn(&mut self, local: &mut Local, driver: &mut Driver) -> bool {
        self.has_woken = local.reader.poll_flash(local.now);
        while let Some(request) = local.reader.next_flash_request() {
            match request.shard().0 {
                owner if owner == local.number => self.serve(owner, Box::new(request), local),
                owner => local.outbox.send(owner, WorkerMessage::FlashRequest(Box::new(request))),
            }
        }
        let will_demote = self.demote_everything(local);
        let needs_maintenance = local.shard.poll_flash(local.now);
        self.has_advanced |= local.shard.take_flash_progress();
        while let Some(io) = local.reader.next_flash_io() {
            driver.start_file_io(io);
        }
        self.start_shard_io(local, driver);
        self.log_corruption(local);
        needs_maintenance || will_demote
    }

    fn log_corruption(&mut self, local: &Local) {
        let records = local.shard.corrupted_on_flash() - self.corrupted;
        if records > 0 && self.errors.admit(local.now.seconds).is_some() {
            self.corrupted += records;
            tracing::warn!(records, "checksum mismatch: corrupted records on flash are lost");
        }
    }

    fn start_shard_io(&mut self, local: &mut Local, driver: &mut Driver) {
        while let Some(io) = local.shard.next_flash_io() {
            self.in_flight += 1;
            driver.start_file_io(io);
        }
    }

    /// Returns true if it postpones the demotion, so that a command can use a loaded record.
    fn demote_everything(&mut self, local: &mut Local) -> bool {
        let Some(turns) = &mut self.demotes_in else { return false };
        if *turns == 0 {
            local.shard.demote_all(local.now);
            local.shard.write_flash_buffers(local.now);
            return false;
        }
        *turns -= u32::from(self.requests.is_empty());
        true
    }

    pub fn has_work(&self) -> bool {
        self.has_advanced || self.has_woken
    }

    pub fn next_timeout(local: &Local) -> Option<Duration> {
        local.shard.waits_for_flash().then_some(WAIT_CHECK_PAUSE)
    }

    /// Writes the shard's buffers after its last turn, and waits for the disk.
    pub fn stop(&mut self, local: &mut Local, driver: &mut Driver, wakers: &Wakers) {
        let (began, mut others) = (Instant::now(), VecDeque::new());
        local.shard.write_flash_buffers(local.now);
        self.start_shard_io(local, driver);
        let saves = local.shared.saves_records.load(Ordering::SeqCst);
        let time_max = if saves { SAVE_TIME_MAX } else { STOP_TIME_MAX };
        while self.in_flight > 0 && began.elapsed() < time_max {
            driver.submit(Wait::UpTo(WAIT_CHECK_PAUSE));
            driver.take_completions(&mut others, wakers);
            self.take_completions(local, driver);
        }
    }
}
