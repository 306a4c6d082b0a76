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

mod jobs;
mod opening;
mod owner;
pub mod pending_acks;
pub mod replicas;
mod subscribers;
mod writes;

use std::collections::VecDeque;
use std::sync::Arc;

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Reader, Shard, Version};

use crate::links::replicas::{Replicas, refusal};
use crate::log_receiver::shard_job::{LinkId, ShardJob};
use crate::log_receiver::{LogReceiver, ReceiverEvent};
use crate::log_sender::{LogSender, SenderEvent};
use crate::state::Replication;
use crate::wire::frame::FrameReader;
use crate::wire::link_error::LinkError;
use crate::wire::liveness::Moment;
use jobs::LinkShards;
pub use opening::{GreetedLink, LinkEnd};
use owner::LinkOwner;
use writes::Release;
pub use writes::WriteAdmission;

/// What a worker provides to its links: their connections and the other workers.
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

    /// The log must keep all changes after this version, for other readers than replicas.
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

/// The worker of the links, for one call.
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
/// [`WorkerLinks::handle_message`]. Call [`WorkerLinks::poll`] in every turn after the requests of
/// clients, so that the turn's writes leave together with its replies, and then
/// [`WorkerLinks::next_reply`] until it returns `None`.
pub struct WorkerLinks {
    replication: Arc<Replication>,
    slots: Vec<Slot>,
    /// Jobs for this worker's shard, oldest first, each with the worker whose link requested it.
    jobs: VecDeque<(u16, Box<ShardJob>)>,
    replicas: Replicas,
    /// A link has more work than fits into one turn.
    has_more: bool,
    /// The node is shutting down.
    is_stopping: bool,
    release: Release,
}

#[derive(Default)]
struct Slot {
    generation: u32,
    link: Option<Box<Link>>,
}

struct Link {
    peer: u128,
    address: String,
    end: End,
    /// Data that is sent next.
    output: SendBuffer,
    /// Why the link is closing.
    ending: Option<String>,
    /// Whether the link closes once everything is sent.
    drains: bool,
    /// Its number in the list of links.
    entry: u64,
}

enum End {
    Sender { sender: Box<LogSender>, reader: FrameReader },
    Receiver { receiver: Box<LogReceiver>, owner: LinkOwner, shard: u16 },
}

impl WorkerLinks {
    /// Creates the state of a worker without links.
    pub fn new(replication: Arc<Replication>) -> Self {
        Self {
            replication,
            slots: Vec::new(),
            jobs: VecDeque::new(),
            replicas: Replicas::default(),
            has_more: false,
            is_stopping: false,
            release: Release::default(),
        }
    }

    /// Whether there is work that does not wait for an event.
    pub fn has_more(&self) -> bool {
        self.has_more || !self.jobs.is_empty()
    }

    /// Whether records wait to be installed in this worker's shard.
    pub fn has_jobs(&self) -> bool {
        !self.jobs.is_empty()
    }

    /// The links to replicas, each with the ID of the replica.
    pub fn senders(&self) -> impl Iterator<Item = (u128, &LogSender)> {
        self.slots.iter().filter_map(|slot| {
            let link = slot.link.as_deref()?;
            link.end.sender().map(|sender| (link.peer, sender))
        })
    }

    fn find(&mut self, id: LinkId) -> Option<&mut Link> {
        let slot = self.slots.get_mut(id.place as usize)?;
        if slot.generation == id.generation { slot.link.as_deref_mut() } else { None }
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
            link.end_for(reason);
        }
    }

    /// Closes the links to replicas, to sources or both. Closed links to sources are reported to
    /// [`Roles`](crate::roles::Roles).
    pub fn close(&mut self, to_replicas: bool, to_sources: bool) {
        let is_named =
            |link: &Link| if link.end.sender().is_some() { to_replicas } else { to_sources };
        self.end_all(is_named, "closed on request");
    }

    fn end_all(&mut self, is_named: impl Fn(&Link) -> bool, reason: &str) {
        let links = self.slots.iter_mut().filter_map(|slot| slot.link.as_deref_mut());
        links.filter(|link| is_named(link)).for_each(|link| link.end_for(reason));
    }

    /// Starts to shut down: accepts no new links, closes the links to sources, and tells the
    /// sources, so that their writes no longer wait for this node. If a source cannot receive the
    /// message immediately, it only sees that the link was closed.
    pub fn start_shutdown(&mut self, host: &mut dyn LinkHost) {
        self.is_stopping = true;
        for (place, slot) in (0..).zip(&mut self.slots) {
            let id = LinkId { place, generation: slot.generation };
            let Some(link) = slot.link.as_deref_mut().filter(|link| link.ending.is_none()) else {
                continue;
            };
            if let End::Receiver { receiver, .. } = &link.end {
                receiver.announce_shutdown(&mut link.output);
                // The link ends in any case.
                let _ = host.transfer(id, &mut link.output, false);
                link.end_for("the node is shutting down");
            }
        }
    }

    /// Whether the links allow the node to exit: replicas have received every write, and the
    /// progress of each link to a source has been reported.
    pub fn may_stop(&self) -> bool {
        let may_stop = |link: &Link| match &link.end {
            End::Sender { sender, .. } => !sender.is_following() || sender.is_level(),
            End::Receiver { .. } => false,
        };
        self.slots.iter().filter_map(|slot| slot.link.as_deref()).all(may_stop)
    }

    /// Does all work of the links for one turn. Each link sends or installs about `turn_bytes` at
    /// most, because requests of clients wait meanwhile. Updates `writes`.
    pub fn poll<R>(
        &mut self,
        writes: &mut WriteAdmission<R>,
        context: &mut LinkContext<'_>,
        turn_bytes: usize,
    ) {
        Replicas::prepare_turn(context.shard, &self.replication);
        self.run_jobs(context);
        self.has_more = false;
        for place in 0..self.slots.len() {
            self.poll_link(place, context, turn_bytes);
        }
        let (number, moment) = (context.number(), context.moment);
        let host = &mut *context.host;
        let wake = |worker| host.send(worker, LinkMessage::Wake);
        Replicas::update_watermarks(senders(&self.slots), number, &self.replication, wake);
        self.replicas.remove_expired(moment);
        // This position is not sent to any node, so records that arrive after it never count as
        // late.
        self.replicas.note_position(context.shard.latest(), moment);
        let needed = self.replicas.needs_after(senders(&self.slots));
        let needed = needed.into_iter().chain(context.host.log_needed_after()).min();
        context.shard.set_followed(needed);
        let refusal = refusal(context.shard, senders(&self.slots), &self.replication, moment);
        writes.update(refusal, &self.replication);
    }

    /// Does the work of one link for this turn, if there is a link at this index.
    fn poll_link(&mut self, place: usize, context: &mut LinkContext<'_>, turn_bytes: usize) {
        let slot = &mut self.slots[place];
        let id = LinkId { place: place as u32, generation: slot.generation };
        // Taken out of the table, so that the link can be borrowed together with the state that all
        // links share.
        let Some(mut link) = slot.link.take() else { return };
        if link.ending.is_none()
            && let Err(error) = self.drive(&mut link, id, context, turn_bytes)
        {
            if let (End::Receiver { owner, .. }, LinkError::Refused(why)) = (&link.end, &error) {
                owner.note_refused(*why, &self.replication);
            }
            link.end_for(&error.to_string());
        }
        if link.ending.is_none() {
            match context.host.transfer(id, &mut link.output, link.end.is_full()) {
                Ok(is_sent) if is_sent && link.drains => link.end_for("refused"),
                Ok(_) => {}
                Err(reason) => link.end_for(&reason),
            }
        }
        if link.ending.is_some() && context.host.close(id) {
            return self.remove(*link, context);
        }
        self.slots[place].link = Some(link);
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
            End::Receiver { owner, .. } if !owner.is_active() => false,
            End::Receiver { receiver, owner, shard } => {
                let Self { replication, jobs, .. } = self;
                let mut shards = LinkShards { link: id, jobs, replication, context };
                receiver.poll(&mut shards, moment, turn_bytes, output, |event| {
                    if let ReceiverEvent::Welcomed(welcome) = event {
                        owner.note_welcomed(*shard, &welcome, replication);
                    }
                })?
            }
            // The previous link must close first, because this one may resume its copy.
            End::Sender { sender, .. }
                if !sender.has_started() && self.senders().any(|(peer, _)| peer == link.peer) =>
            {
                true
            }
            End::Sender { sender, reader } => {
                self.handle_frames(sender, reader, link.peer, context, output)?;
                link.drains |= sender.is_refused();
                if may_send {
                    sender.poll(context.shard, moment, turn_bytes, output)?
                } else {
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
            if let SenderEvent::Follow(first) = event {
                // Add 1 because this link is currently not in the table.
                let count = senders(&self.slots).count() + 1;
                let Self { replicas, replication, .. } = self;
                let shard = &mut *context.shard;
                if sender.is_subscriber {
                    subscribers::welcome(sender, first, count, replication, shard, output);
                } else {
                    replicas.welcome(sender, &first, peer, count, replication, shard, output);
                }
            }
        }
        Ok(())
    }

    /// Reports a link whose connection is closed.
    fn remove(&mut self, link: Link, context: &mut LinkContext<'_>) {
        let Link { peer, address, end, entry, ending, .. } = link;
        let reason = ending.expect("only links that end are removed");
        match end {
            End::Sender { mut sender, mut reader } => {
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
            End::Receiver { receiver, owner, shard } => {
                owner.note_closed(shard, receiver.into_progress(), reason, &self.replication);
            }
        }
        // Must be last: a thread that no longer finds the link here can then rely on its reported
        // position.
        self.replication.links.remove(entry);
    }
}

/// The senders of all links to replicas.
fn senders(slots: &[Slot]) -> impl Iterator<Item = &LogSender> + Clone {
    slots.iter().filter_map(|slot| slot.link.as_deref()?.end.sender())
}

impl Link {
    /// Starts to close the link. Only the first reason is kept.
    fn end_for(&mut self, reason: &str) {
        self.ending.get_or_insert_with(|| reason.to_owned());
    }
}

impl End {
    fn sender(&self) -> Option<&LogSender> {
        match self {
            End::Sender { sender, .. } => Some(sender),
            End::Receiver { .. } => None,
        }
    }

    fn handle_bytes(&mut self, bytes: &[u8], moment: Moment) {
        match self {
            End::Sender { reader, .. } => reader.push(bytes),
            End::Receiver { receiver, .. } => receiver.handle_bytes(bytes, moment),
        }
    }

    /// Whether receiving should pause. Frames from a replica are always processed in the turn in
    /// which they arrive.
    fn is_full(&self) -> bool {
        matches!(self, End::Receiver { receiver, .. } if receiver.is_full())
    }
}
