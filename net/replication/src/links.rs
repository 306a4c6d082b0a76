//! All replication links of one worker, without their connections.
//!
//! ```text
//!               received bytes               output
//! connections ------------------> WorkerLinks ------> connections
//!                                   |     ^
//!                            RunJob v     | JobDone
//!                                other workers
//! ```
//!
//! The server and the simulator (`tests/simulation`) run this file. They differ only in their
//! [`LinkHost`].

mod import_pace;
mod jobs;
mod opening;
mod owner;
pub mod pending_acks;
pub mod replicas;
mod subscribers;
mod unanimous;
pub mod unconfirmed;
mod writes;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Reader, Shard, Version, WriteRefusal};

use crate::links::replicas::{Replicas, refusal};
use crate::log_receiver::shard_job::{LinkId, ShardJob};
use crate::log_receiver::{LogReceiver, ReceiverEvent};
use crate::log_sender::{Follower, LogSender, SenderEvent};
use crate::state::Replication;
use crate::state::cluster_rule::RuleView;
use crate::wire::frame::FrameReader;
use crate::wire::link_error::LinkError;
use crate::wire::liveness::Moment;
use import_pace::ImportPace;
use jobs::LinkShards;
pub use opening::{GreetedLink, LinkEnd};
use owner::LinkOwner;
use writes::ReleaseProgress;
pub use writes::WriteAdmission;

/// The I/O that a worker performs for its links: on their connections, and to other workers.
pub trait LinkHost {
    /// Sends `output`, unless earlier output is still being sent, and pauses receiving while
    /// `is_full`. Returns whether everything has been sent.
    ///
    /// Errors: the reason why the connection has failed.
    fn transfer(
        &mut self,
        link: LinkId,
        output: &mut SendBuffer,
        is_full: bool,
    ) -> Result<bool, String>;

    /// Closes the connection of a link. Returns false if it is not closed yet: the next turn then
    /// calls this again.
    fn close(&mut self, link: LinkId) -> bool;

    /// Sends a message to another worker, whose [`WorkerLinks::handle_message`] receives it.
    fn send(&mut self, worker: u16, message: LinkMessage);

    /// A full copy from another node begins. The log does not contain the records that it removes.
    fn note_full_copy(&mut self) {}

    /// The log must keep all changes after this version, for readers other than replicas.
    fn log_needed_after(&self) -> Option<Version> {
        None
    }
}

/// A message between the links of two workers.
pub enum LinkMessage {
    /// A job for the receiver's shard.
    RunJob(Box<ShardJob>),
    /// A completed job, returned to the worker whose link requested it.
    JobDone(Box<ShardJob>),
    /// Wakes the receiver to check the watermarks of the replicas.
    Wake,
}

/// The parts of a worker that its links may use during one call.
pub struct LinkContext<'a> {
    /// The worker's shard.
    pub shard: &'a mut Shard,
    /// Reads all shards.
    pub reader: &'a Reader,
    /// The connections and the other workers.
    pub host: &'a mut (dyn LinkHost + 'a),
    /// The time of the turn.
    pub moment: Moment,
}

impl LinkContext<'_> {
    fn number(&self) -> u16 {
        self.shard.id().0
    }
}

/// All replication links of one worker, and the jobs that links have for its shard.
///
/// Pass received bytes to [`WorkerLinks::handle_bytes`], failed connections to
/// [`WorkerLinks::handle_failure`], and messages of other workers to
/// [`WorkerLinks::handle_message`]. Call [`WorkerLinks::poll`] after the requests of clients, so
/// that the turn's writes leave together with its replies, and then [`WorkerLinks::next_reply`]
/// until it returns `None`. See [`WorkerLinks::has_only_replicas`] for turns that may skip both.
pub struct WorkerLinks {
    replication: Arc<Replication>,
    table: Vec<TableEntry>,
    /// Jobs for this worker's shard, oldest first, each with the worker whose link requested it.
    jobs: VecDeque<(u16, Box<ShardJob>)>,
    replicas: Replicas,
    view: RuleView,
    import_pace: ImportPace,
    /// A link has more work than fits into one turn.
    has_more: bool,
    /// The node is shutting down.
    is_stopping: bool,
    release: ReleaseProgress,
    /// Whether the next poll may hold back [fills](Shard::fills) in `async` mode. Nobody may wait
    /// for a replica to catch up then, or read from it.
    pub may_hold_fills: bool,
}

#[derive(Default)]
struct TableEntry {
    generation: u32,
    link: Option<Box<Link>>,
}

struct Link {
    peer: u128,
    address: String,
    end: Endpoint,
    /// Data that is sent next.
    output: SendBuffer,
    /// The output waits until the in-sync replicas have this version. Another site must not get a
    /// write that a failover then loses here.
    held_until: Version,
    /// Why the link is closing.
    close_reason: Option<String>,
    /// Whether the link closes once everything is sent.
    closes_when_sent: bool,
    /// Identifies the link in the node's `LinkRegistry`.
    registry_number: u64,
}

enum Endpoint {
    Sender { sender: Box<LogSender>, reader: FrameReader },
    Receiver { receiver: Box<LogReceiver>, owner: LinkOwner, shard: u16 },
}

impl WorkerLinks {
    /// Creates the state of a worker without links.
    pub fn new(replication: Arc<Replication>) -> Self {
        Self {
            replication,
            table: Vec::new(),
            jobs: VecDeque::new(),
            replicas: Replicas::default(),
            view: RuleView::default(),
            import_pace: ImportPace::default(),
            has_more: false,
            is_stopping: false,
            release: ReleaseProgress::default(),
            may_hold_fills: false,
        }
    }

    /// Whether there is work that does not wait for an event.
    pub fn has_more(&self) -> bool {
        self.has_more || !self.jobs.is_empty() && !self.import_pace.is_waiting()
    }

    /// The time until a link has work that no event announces.
    pub fn next_timeout(&self, at: Duration) -> Option<Duration> {
        let timeouts = self.table.iter().filter_map(|entry| match &entry.link.as_deref()?.end {
            Endpoint::Receiver { receiver, .. } => receiver.next_timeout(at),
            Endpoint::Sender { sender, .. } => Some(sender.fills_due?.saturating_sub(at)),
        });
        timeouts.chain(self.import_pace.next_timeout(at)).min()
    }

    /// Whether records wait to be installed in this worker's shard.
    pub fn has_jobs(&self) -> bool {
        !self.jobs.is_empty()
    }

    /// Whether all links lead to replicas that follow, and nothing is installed. Only changes of
    /// the shard, frames, [`WorkerLinks::next_timeout`] and each second then give the links work.
    pub fn has_only_replicas(&self) -> bool {
        let follows = |link: &Link| {
            link.close_reason.is_none()
                && link.held_until == Version::ZERO
                && link.end.sender().is_some_and(LogSender::is_following)
        };
        self.jobs.is_empty()
            && !self.import_pace.is_waiting()
            && self.table.iter().filter_map(|entry| entry.link.as_deref()).all(follows)
    }

    /// Whether a restore should wait for a replica that lags. The lag is harmless unless records
    /// can move to flash before they are sent, or the writes of clients wait for the replica.
    pub fn delays_restore(&self, shard: &Shard, has_flash: bool) -> bool {
        senders(&self.table)
            .any(|sender| (has_flash || !sender.is_asynchronous()) && sender.is_outrun(shard))
    }

    /// The links to replicas, each with the ID of the replica.
    pub fn senders(&self) -> impl Iterator<Item = (u128, &LogSender)> {
        self.table.iter().filter_map(|entry| {
            let link = entry.link.as_deref()?;
            link.end.sender().map(|sender| (link.peer, sender))
        })
    }

    fn find(&mut self, id: LinkId) -> Option<&mut Link> {
        let entry = self.table.get_mut(id.index as usize)?;
        if entry.generation == id.generation { entry.link.as_deref_mut() } else { None }
    }

    /// Stores received bytes for [`WorkerLinks::poll`].
    pub fn handle_bytes(&mut self, id: LinkId, bytes: &[u8], moment: Moment) {
        if let Some(link) = self.find(id) {
            link.end.handle_bytes(bytes, moment);
        }
    }

    /// The connection of a link has failed or was closed by the other end.
    pub fn handle_failure(&mut self, id: LinkId, reason: &str) {
        if let Some(link) = self.find(id) {
            link.start_closing(reason);
        }
    }

    /// Closes the links to replicas, to sources or both. Closed links to sources are reported to
    /// [`Roles`](crate::roles::Roles).
    pub fn close(&mut self, to_replicas: bool, to_sources: bool) {
        let is_selected =
            |link: &Link| if link.end.sender().is_some() { to_replicas } else { to_sources };
        self.close_where(is_selected, "closed on request");
    }

    fn close_where(&mut self, is_selected: impl Fn(&Link) -> bool, reason: &str) {
        let links = self.table.iter_mut().filter_map(|entry| entry.link.as_deref_mut());
        links.filter(|link| is_selected(link)).for_each(|link| link.start_closing(reason));
    }

    /// Starts to shut down: accepts no new links, closes the links to sources, and tells the
    /// sources, so that their writes no longer wait for this node. If a source cannot receive the
    /// message immediately, it only sees that the link was closed.
    pub fn start_shutdown(&mut self, host: &mut dyn LinkHost) {
        self.is_stopping = true;
        for (index, entry) in (0..).zip(&mut self.table) {
            let id = LinkId { index, generation: entry.generation };
            let Some(link) = entry.link.as_deref_mut().filter(|link| link.close_reason.is_none())
            else {
                continue;
            };
            if let Endpoint::Receiver { receiver, .. } = &link.end {
                receiver.announce_shutdown(&mut link.output);
                // The link ends in any case.
                let _ = host.transfer(id, &mut link.output, false);
                link.start_closing("the node is shutting down");
            }
        }
    }

    /// `None` if the links allow the node to exit: replicas have received every write, and the
    /// progress of each link to a source has been reported. Otherwise a number that changes while
    /// replicas advance.
    pub fn delays_stop(&self) -> Option<u64> {
        let progress = |link: &Link| match &link.end {
            Endpoint::Sender { sender, .. } => (sender.is_following() && !sender.is_up_to_date())
                .then(|| sender.counters.acknowledgements.load(Ordering::Relaxed)),
            Endpoint::Receiver { .. } => Some(0),
        };
        let links = self.table.iter().filter_map(|entry| entry.link.as_deref());
        links.filter_map(progress).reduce(u64::wrapping_add)
    }

    /// Does all work of the links for one turn. Each link sends or installs about `turn_bytes` at
    /// most, because requests of clients wait meanwhile. Also updates `writes` with whether clients
    /// may write.
    pub fn poll<R>(
        &mut self,
        writes: &mut WriteAdmission<R>,
        context: &mut LinkContext<'_>,
        turn_bytes: usize,
    ) {
        if let Some(cluster) = self.replication.control.cluster() {
            self.view.refresh(cluster);
        }
        Replicas::prepare_turn(context.shard, &self.replication, context.moment);
        self.replicas.observe_replica(context.shard, &self.replication);
        if !self.import_pace.is_waiting() {
            self.run_jobs(context);
        }
        self.has_more = false;
        for index in 0..self.table.len() {
            self.poll_link(index, context, turn_bytes);
        }
        if context.shard.site().is_some() {
            self.release_output();
        }
        let moment = context.moment;
        // In a cluster, a node with replicas receives records only from imports.
        let is_outrun = self.replication.control.cluster().is_some()
            && senders(&self.table).any(|sender| sender.is_outrun(context.shard));
        self.has_more |= self.import_pace.update(is_outrun, moment.at);
        let host = &mut *context.host;
        let wake = |worker| host.send(worker, LinkMessage::Wake);
        self.replicas.update_watermarks(
            senders(&self.table),
            context.shard,
            &self.replication,
            wake,
        );
        self.replicas.remove_expired(&self.view.rule, moment);
        // No node receives this position, so `latest` suffices: records with a lower version that
        // arrive afterwards need not count as late.
        self.replicas.note_position(context.shard.latest(), moment);
        let backup = context.host.log_needed_after();
        self.replicas.retain_log(context.shard, senders(&self.table), backup, &self.replication);
        self.replicas.update_outage(context.shard, senders(&self.table), &self.replication);
        let Self { table, replication, view, replicas, .. } = self;
        let is_complete = replicas.are_unanimous();
        let refusal =
            refusal(context.shard, senders(table), replication, view, is_complete, moment);
        if writes.refusal() == Some(WriteRefusal::Replica) && refusal != writes.refusal() {
            // Replicas resume at positions up to this one. A record that is restored or imported
            // with a lower version only reaches them if the position counts as issued.
            context.shard.position();
        }
        writes.update(refusal, replication, view);
    }

    /// Lets the next turn send the output that no longer waits for replicas.
    fn release_output(&mut self) {
        if let Some(cluster) = self.replication.control.cluster() {
            self.view.refresh(cluster);
        }
        let replicated = self.replicated_version();
        for link in self.table.iter_mut().filter_map(|entry| entry.link.as_deref_mut()) {
            if link.held_until != Version::ZERO && link.held_until <= replicated {
                (link.held_until, self.has_more) = (Version::ZERO, true);
            }
        }
    }

    /// Does the work of one link for this turn, if there is a link at this index.
    fn poll_link(&mut self, index: usize, context: &mut LinkContext<'_>, turn_bytes: usize) {
        let entry = &mut self.table[index];
        let id = LinkId { index: index as u32, generation: entry.generation };
        // Taken out of the table, so that the link can be borrowed together with the state that all
        // links share.
        let Some(mut link) = entry.link.take() else { return };
        if link.close_reason.is_none()
            && let Err(error) = self.drive(&mut link, id, context, turn_bytes)
        {
            if let (Endpoint::Receiver { owner, .. }, LinkError::Refused(why)) = (&link.end, &error)
            {
                owner.note_refused(*why, &self.replication);
            }
            link.start_closing(&error.to_string());
        }
        if link.close_reason.is_none() && link.held_until == Version::ZERO {
            match context.host.transfer(id, &mut link.output, link.end.is_full()) {
                Ok(is_sent) if is_sent && link.closes_when_sent => link.start_closing("refused"),
                Ok(_) => {}
                Err(reason) => link.start_closing(&reason),
            }
        }
        if link.close_reason.is_some() && context.host.close(id) {
            return self.remove(*link, context);
        }
        self.table[index].link = Some(link);
    }

    fn drive(
        &mut self,
        link: &mut Link,
        id: LinkId,
        context: &mut LinkContext<'_>,
        turn_bytes: usize,
    ) -> Result<(), LinkError> {
        let moment = context.moment;
        // Prepare one batch while another is being sent, but no more.
        let may_send = link.output.is_empty();
        let output = &mut link.output;
        let has_more = match &mut link.end {
            Endpoint::Receiver { owner, .. } if !owner.is_active() => false,
            Endpoint::Receiver { receiver, owner, shard } => {
                let Self { replication, jobs, import_pace, view, .. } = self;
                let is_semi_sync = view.rule.waits;
                let turn_bytes = if import_pace.is_waiting() { 0 } else { turn_bytes };
                let mut shards = LinkShards { link: id, jobs, replication, is_semi_sync, context };
                receiver.poll(&mut shards, moment, turn_bytes, output, |event| {
                    if let ReceiverEvent::Welcomed(welcome) = event {
                        owner.note_welcomed(*shard, &welcome, replication);
                        replication.replica_reads.set_seed(welcome.seed);
                    }
                })? && !import_pace.is_waiting()
            }
            // The previous link must close first, because this one may resume its copy.
            Endpoint::Sender { sender, .. }
                if !sender.has_started() && self.senders().any(|(peer, _)| peer == link.peer) =>
            {
                true
            }
            Endpoint::Sender { sender, reader } => {
                self.handle_frames(sender, reader, link.peer, context, output)?;
                link.closes_when_sent |= sender.is_refused();
                let name = (link.peer, context.number());
                sender.share_pace(context.shard, moment.at, &self.replication.slow_links, name);
                sender.may_hold_fills = self.may_hold_fills;
                if may_send {
                    let has_more = sender.poll(context.shard, moment, turn_bytes, output)?;
                    if sender.follower == Follower::Site
                        && !output.is_empty()
                        && context.shard.site().is_some()
                    {
                        link.held_until = context.shard.latest();
                    }
                    has_more && link.held_until == Version::ZERO
                } else {
                    sender.fills_due = None;
                    sender.check_alive(moment)?;
                    false
                }
            }
        };
        self.has_more |= has_more;
        Ok(())
    }

    fn handle_frames(
        &mut self,
        sender: &mut LogSender,
        reader: &mut FrameReader,
        peer: u128,
        context: &mut LinkContext<'_>,
        output: &mut SendBuffer,
    ) -> Result<(), LinkError> {
        while let Some(frame) = reader.front(0)? {
            let bytes = frame.header.frame_bytes();
            let event = sender.handle_frame(&frame, context.moment)?;
            reader.advance(bytes);
            if let SenderEvent::Read(notes) = event {
                notes
                    .iter()
                    .for_each(|it| context.reader.count_replica_read(*it, context.moment.now));
            } else if let SenderEvent::Follow(first) = event {
                // Add 1 because this link is currently not in the table.
                let count = senders(&self.table).count() + 1;
                let Self { replicas, replication, .. } = self;
                let shard = &mut *context.shard;
                if sender.follower.is_subscriber() {
                    subscribers::welcome(sender, first, count, replication, shard, output);
                } else {
                    replicas.welcome(sender, &first, peer, count, replication, shard, output);
                }
            }
        }
        Ok(())
    }

    /// Cleans up after a link whose connection is closed, and reports its final position.
    fn remove(&mut self, link: Link, context: &mut LinkContext<'_>) {
        let Link { peer, address, end, registry_number, close_reason, .. } = link;
        let reason = close_reason.expect("only closing links are removed");
        match end {
            Endpoint::Sender { mut sender, mut reader } => {
                tracing::info!(address, "link to a replica closed: {reason}");
                let (number, moment) = (context.number(), context.moment);
                sender.handle_last_frames(&mut reader, moment);
                let wake = |worker| context.host.send(worker, LinkMessage::Wake);
                self.replicas.handle_disconnected(
                    peer,
                    *sender,
                    number,
                    &self.replication,
                    moment,
                    wake,
                );
            }
            Endpoint::Receiver { receiver, owner, shard } => {
                owner.note_closed(shard, receiver.into_progress(), reason, &self.replication);
            }
        }
        // Must be last: a thread that no longer finds the link here can then rely on its reported
        // position.
        self.replication.links.remove(registry_number);
    }
}

/// The senders of all links to replicas.
fn senders(table: &[TableEntry]) -> impl Iterator<Item = &LogSender> + Clone {
    table.iter().filter_map(|entry| entry.link.as_deref()?.end.sender())
}

impl Link {
    /// Starts to close the link. Only the first reason is kept.
    fn start_closing(&mut self, reason: &str) {
        self.close_reason.get_or_insert_with(|| reason.to_owned());
    }
}

impl Endpoint {
    fn sender(&self) -> Option<&LogSender> {
        match self {
            Endpoint::Sender { sender, .. } => Some(sender),
            Endpoint::Receiver { .. } => None,
        }
    }

    fn handle_bytes(&mut self, bytes: &[u8], moment: Moment) {
        match self {
            Endpoint::Sender { reader, .. } => reader.push(bytes),
            Endpoint::Receiver { receiver, .. } => receiver.handle_bytes(bytes, moment),
        }
    }

    /// Whether receiving should pause. Frames from a replica are always processed in the turn in
    /// which they arrive.
    fn is_full(&self) -> bool {
        matches!(self, Endpoint::Receiver { receiver, .. } if receiver.is_full())
    }
}
