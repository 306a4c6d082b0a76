//! The thread that sends a spool to the other site, and never gives up on a broken network.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use ringcache_engine::{OncePerSecond, Seconds};
use ringcache_protocol::client::{MetaRequest, ServerStats};
use ringcache_replication::site::SiteAction;
use tokio::time::{sleep, sleep_until};

use super::entry::{Entry, Reply};
use super::link::SiteLink;
use super::remote::{RemoteSite, SiteMarks, check_numbers};
use super::spool::{Block, SpoolRead, SpoolReader};
use super::window::{REPLAY_TIME, Window};
use crate::cache::{CacheConfig, INVALID_KEY, RESERVED_FOR_LOCKS};
use crate::change::{Rejection, unix_time};
use crate::error::{Error, ErrorContext, Result, with_timeout};
use crate::pipeline::{block_on, spawn_thread};

/// The limits for blocks without a reply.
const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;
const IN_FLIGHT_BLOCKS_MAX: usize = 4096;
/// The commands that are sent before replies are handled.
const STEP_BYTES: usize = 128 << 10;
/// How often the other site is asked for its statistics.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_millis(100);
/// The kernel repeats its attempts to connect ever more rarely.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(10);
const PAUSES: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(2)];
/// How often a lasting problem is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Starts the thread.
pub(super) fn start(
    link: &Arc<SiteLink>,
    config: CacheConfig,
    repeat_after: Option<Duration>,
    flushes: bool,
) -> Result<()> {
    let window = Window::new(link.spool.released(), repeat_after);
    let mut sender = Sender { link: Arc::clone(link), config, flushes, window, failure: None };
    spawn_thread("sender", move || {
        let failure = block_on(sender.run()).err();
        sender.link.news().failure = failure;
    })
}

struct Sender {
    link: Arc<SiteLink>,
    config: CacheConfig,
    /// Whether `on_gap` allows the flushes that the spool may have.
    flushes: bool,
    window: Window,
    /// The last error that was logged, and when, until the other site has confirmed something.
    failure: Option<(String, Instant)>,
}

impl Sender {
    /// Errors: the first server that answers for this spool is not the right site. Later it may be
    /// a site that is being rebuilt, for which the changes must be kept.
    async fn run(&mut self) -> Result<()> {
        let (mut pause, mut has_worked) = (PAUSES[0], self.link.spool.released() > 0);
        while !self.link.is_closed() {
            let (began, mut is_checked) = (Instant::now(), false);
            let Err(error) = self.connect_and_send(&mut is_checked).await else { break };
            has_worked |= is_checked;
            if !has_worked && !error.is_transient() {
                return Err(error);
            }
            self.link.update(|counts| counts.is_connected = false);
            self.link.cx.progress.update(|counts| counts.retries += 1);
            let message = error.to_string();
            if self
                .failure
                .as_ref()
                .is_none_or(|(last, at)| *last != message || at.elapsed() > LOG_INTERVAL)
            {
                let (name, waiting) = (&self.link.cx.name, self.link.waiting_bytes());
                tracing::warn!("{name}: {message}; retrying, with {waiting} bytes in the spool");
                self.failure = Some((message, Instant::now()));
            }
            pause = if began.elapsed() > PAUSES[1] { PAUSES[0] } else { PAUSES[1].min(2 * pause) };
            sleep(pause).await;
        }
        Ok(())
    }

    async fn connect_and_send(&mut self, is_checked: &mut bool) -> Result<()> {
        let (link, limit) = (&*self.link, self.link.cx.timeout.min(CONNECT_TIME_MAX));
        let connecting = RemoteSite::connect_patiently(&self.config);
        let remote = with_timeout(limit, "the other site", connecting).await?;
        remote.check_flush(self.flushes)?;
        self.window.rewind();
        if note_marks(link, remote.marks.clone()) {
            let (name, seconds) = (&link.cx.name, REPLAY_TIME.as_secs());
            tracing::warn!(
                "{name}: the other site may have lost writes: repeating the last {seconds} s"
            );
            self.window.replay(link.spool.released());
            link.spool.set_flushed(0);
        }
        let mut transfer = Transfer::new(link, remote, &mut self.window, self.flushes);
        while !link.is_closed() {
            // A new spool stays empty until the source has told its number.
            if let Some(own) = link.spool.site() {
                check_numbers(own, transfer.remote.number)?;
                *is_checked = true;
                transfer.fill()?;
            }
            transfer.exchange().await?;
            if transfer.is_working && *is_checked {
                link.update(|counts| counts.is_connected = true);
                if self.failure.take().is_some() {
                    tracing::info!("{}: the other site answers again", link.cx.name);
                }
            }
        }
        Ok(())
    }
}

/// Returns whether the other site may have lost writes that it has confirmed.
fn note_marks(link: &SiteLink, marks: SiteMarks) -> bool {
    let mut news = link.news();
    let known = news.marks.take().unwrap_or_else(|| marks.clone());
    let has_lost = marks.has_lost_changes_since(&known);
    news.marks = Some(marks.merged(&known));
    has_lost
}

/// Commands whose replies have not all arrived.
enum Flight {
    Entries(SentEntries),
    /// `stats`, with the time at which it was sent.
    Probe(Instant, ServerStats),
}

struct SentEntries {
    /// The offset of their block, and whether they belong to the second pass.
    start: u64,
    is_repeat: bool,
    /// The bytes that count against the limit.
    bytes: usize,
    block: Bytes,
    /// The offsets in `block` of the entries without a reply.
    unanswered: VecDeque<usize>,
}

/// The state of one connection.
struct Transfer<'a> {
    link: &'a SiteLink,
    remote: RemoteSite,
    window: &'a mut Window,
    flushes: bool,
    /// One for each pass.
    readers: [SpoolReader; 2],
    flights: VecDeque<Flight>,
    bytes_in_flight: usize,
    unsent: Vec<u8>,
    /// Whether the spool may have more that can be sent at once.
    has_more: bool,
    /// Whether the other site has answered a probe, and so all commands before it.
    is_working: bool,
    probe_at: Instant,
    /// When the connection last carried anything.
    active_at: Instant,
    warnings: OncePerSecond,
}

impl<'a> Transfer<'a> {
    fn new(link: &'a SiteLink, remote: RemoteSite, window: &'a mut Window, flushes: bool) -> Self {
        Self {
            readers: [link.spool.reader(), link.spool.reader()],
            link,
            remote,
            window,
            flushes,
            flights: VecDeque::new(),
            bytes_in_flight: 0,
            unsent: Vec::new(),
            has_more: false,
            is_working: false,
            probe_at: Instant::now(),
            active_at: Instant::now(),
            warnings: OncePerSecond::default(),
        }
    }

    /// Encodes the next blocks of the spool.
    fn fill(&mut self) -> Result<()> {
        let (spool, now) = (&self.link.spool, Instant::now());
        let mut budget = STEP_BYTES;
        while budget > 0
            && self.bytes_in_flight < IN_FLIGHT_BYTES_MAX
            && self.flights.len() < IN_FLIGHT_BLOCKS_MAX
        {
            let is_repeat = self.window.repeats_now(now);
            let pass = if is_repeat { &mut self.window.repeats } else { &mut self.window.first };
            let read = spool.read(&mut self.readers[usize::from(is_repeat)], pass.next);
            match read.or_retry(format_args!("cannot read {}", spool.folder().display()))? {
                SpoolRead::Block(block) => {
                    (pass.next, budget) = (block.end, budget.saturating_sub(block.entries.len()));
                    self.push_block(block, is_repeat);
                }
                SpoolRead::Damaged(next) => pass.next = next,
                SpoolRead::End => break,
            }
        }
        self.has_more = budget == 0;
        Ok(())
    }

    fn push_block(&mut self, Block { start, entries: block, .. }: Block, is_repeat: bool) {
        let (now, mut rest, mut unanswered) =
            (unix_time().as_secs() as u32, &block[..], VecDeque::new());
        while let (at, Some(mut entry)) = (block.len() - rest.len(), Entry::decode(&mut rest)) {
            let is_flush = entry.key.is_empty();
            if !entry.change.is_for(self.remote.number)
                || is_flush && (is_repeat || start < self.link.spool.flushed())
            {
                continue;
            }
            if is_flush && !self.flushes {
                self.skip(b"*", "a flush, because `on_gap` has changed: old values may remain");
            } else if !is_flush && !MetaRequest::is_valid_key(entry.key) {
                self.skip(entry.key, INVALID_KEY);
            } else if self.remote.connection.locks.cover(entry.key) {
                self.skip(entry.key, RESERVED_FOR_LOCKS);
            } else {
                if !self.remote.accepts(&entry) && entry.has_value() {
                    entry = self.drop_value(entry);
                }
                entry.push_command(now, &mut self.unsent);
                unanswered.push_back(at);
            }
        }
        if !unanswered.is_empty() {
            self.bytes_in_flight += block.len();
            let sent = SentEntries { start, is_repeat, bytes: block.len(), block, unanswered };
            self.flights.push_back(Flight::Entries(sent));
        }
    }

    fn warn(&self, key: &[u8], text: &str) {
        if let Some(unlogged) = self.warnings.admit(Seconds(unix_time().as_secs() as u32)) {
            tracing::warn!(
                unlogged,
                "{}: {}: {text}",
                self.link.cx.name,
                Rejection::key(key, "").origin
            );
        }
    }

    fn skip(&self, key: &[u8], reason: &str) {
        self.link.cx.progress.update(|counts| counts.skipped += 1);
        self.warn(key, &format!("skipped: {reason}"));
    }

    fn drop_value<'e>(&self, entry: Entry<'e>) -> Entry<'e> {
        self.link.update(|counts| counts.dropped_values += 1);
        self.warn(
            entry.key,
            "the other site has no room for the value (-I, -M), so its older one is removed",
        );
        entry.as_removal(SiteAction::Invalidate)
    }

    /// Sends what is encoded, and handles the replies that have arrived. Without other work, first
    /// waits for some.
    async fn exchange(&mut self) -> Result<()> {
        let timeout = self.link.cx.timeout;
        if Instant::now() >= self.probe_at && (self.flights.is_empty() || !self.unsent.is_empty()) {
            self.unsent.extend_from_slice(b"stats\r\n");
            self.flights.push_back(Flight::Probe(Instant::now(), ServerStats::default()));
            self.probe_at = Instant::now() + PROBE_INTERVAL;
            self.readers.iter_mut().for_each(SpoolReader::close);
        }
        for part in std::mem::take(&mut self.unsent).chunks(STEP_BYTES) {
            with_timeout(timeout, "the other site", self.remote.connection.send(part)).await?;
        }
        let mut reply = tokio::select! {
            biased;
            reply = self.remote.connection.parse_line(Reply::of) => Some(reply),
            () = std::future::ready(()), if self.has_more => None,
            () = self.link.appended.notified() => None,
            () = sleep_until((Instant::now() + TICK).into()) => None,
        };
        if reply.is_some() || self.flights.is_empty() || self.has_more {
            self.active_at = Instant::now();
        }
        if reply.is_some() {
            self.link.update(|counts| counts.replied_at = Some(self.active_at));
        }
        let mut handled = Ok(());
        while let Some(next) = reply.filter(|_| handled.is_ok()) {
            handled = next.and_then(|reply| self.handle_reply(reply));
            reply = self.remote.connection.parse_line(Reply::of).now_or_never();
        }
        self.confirm();
        match self.active_at.elapsed() > timeout {
            true => Err(Error::timeout("the other site", timeout)),
            false => handled,
        }
    }

    fn confirm(&mut self) {
        let first_unanswered = |is_repeat| {
            let starts = self.flights.iter().filter_map(|flight| match flight {
                Flight::Entries(sent) if sent.is_repeat == is_repeat => Some(sent.start),
                _ => None,
            });
            starts.min()
        };
        self.window.confirm([false, true].map(first_unanswered), Instant::now());
        self.link.set_progress(self.window.first.confirmed, self.window.needed());
    }

    /// After an error, the command keeps its place among the unanswered ones.
    fn handle_reply(&mut self, reply: Reply) -> Result<()> {
        let unexpected = |line: &[u8]| Error::transient(self.remote.connection.unexpected(line));
        let sent = match (self.flights.front_mut(), &reply) {
            (Some(Flight::Probe(_, stats)), Reply::Other(line)) if line.starts_with(b"STAT ") => {
                stats.add_line(line);
                return Ok(());
            }
            (Some(Flight::Probe(..)), Reply::Other(line)) if line == b"END" => {
                return self.end_probe();
            }
            (Some(Flight::Entries(sent)), _) => sent,
            _ => return Err(unexpected(format!("{reply:?}").as_bytes())),
        };
        let (at, block) = (sent.unanswered[0], sent.block.clone());
        let entry = Entry::decode(&mut &block[at..]).expect("it was decoded before");
        if let Reply::Other(line) = &reply {
            return Err(unexpected(line));
        }
        let (start, is_repeat) = (sent.start, sent.is_repeat);
        if entry.key.is_empty() {
            self.link.spool.set_flushed(start + 1);
        }
        sent.unanswered.pop_front();
        if sent.unanswered.is_empty() {
            self.bytes_in_flight -= sent.bytes;
            self.flights.pop_front();
        }
        if let Some(instead) = self.count_reply(entry, &reply) {
            instead.push_command(0, &mut self.unsent);
            let sent = SentEntries {
                start,
                is_repeat,
                bytes: 0,
                block: block.clone(),
                unanswered: [at].into(),
            };
            self.flights.push_back(Flight::Entries(sent));
        }
        Ok(())
    }

    /// Returns the change to send instead, if the older value is still there.
    fn count_reply<'e>(&self, entry: Entry<'e>, reply: &Reply) -> Option<Entry<'e>> {
        let progress = &self.link.cx.progress;
        match reply {
            Reply::Applied | Reply::Other(_) => {}
            Reply::Superseded => progress.update(|counts| counts.superseded += 1),
            Reply::Refused => {
                progress.update(|counts| counts.refused += 1);
                self.warn(
                    entry.key,
                    "not stored, because the other site may have dropped a newer value",
                );
            }
            Reply::NoRoom => return Some(self.drop_value(entry)),
            Reply::Ahead => {
                self.link.update(|counts| counts.ahead_at = Some(Instant::now()));
                progress.update(|counts| counts.refused += 1);
                self.warn(
                    entry.key,
                    "its version is more than an hour ahead of the other site's clock, \
                    so the key is deleted there. Correct the clocks of both sites",
                );
                return Some(entry.as_removal(SiteAction::DeleteAny));
            }
        }
        None
    }

    fn end_probe(&mut self) -> Result<()> {
        let Some(Flight::Probe(sent_at, stats)) = self.flights.pop_front() else { return Ok(()) };
        let marks = SiteMarks::of(&stats);
        if marks.has_lost_changes_since(&self.remote.marks) {
            return Err(Error::transient("the other site has had a failover"));
        }
        self.link.spool.release(self.window.release(sent_at));
        self.is_working = true;
        Ok(())
    }
}
