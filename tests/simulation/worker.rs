//! A worker of a simulated node: the links of the server, on a simulated network.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Outcome, Reader, Shard, SiteOrigin, Status, Version, Write, WriteRefusal};
use ringcache_replication::counters::{ReceiverCounters, SenderCounters};
use ringcache_replication::history::Cause;
use ringcache_replication::links::{
    GreetedLink, LinkContext, LinkHost, LinkMessage, WorkerLinks, WriteAdmission,
};
use ringcache_replication::log_receiver::shard_job::LinkId;
use ringcache_replication::state::{LinkInfo, Replication};
use ringcache_replication::wire::liveness::Moment;

use crate::event_counts::{Event, EventCounts};
use crate::network::{Endpoint, Network};

/// Larger than any value that a client writes.
pub const VALUE_BYTES_MAX: u32 = 64 << 10;
/// Approximate number of bytes that a link of an idle server may send in one turn.
const TURN_BYTES: usize = 256 << 10;
/// One record may be larger than the window.
const WINDOW_SLACK_BYTES: usize = 64 << 10;

/// The parts of its node and the network that a worker borrows for a turn.
pub struct WorkerContext<'a> {
    pub replication: &'a Replication,
    pub reader: &'a Reader,
    /// Messages for other workers, with their receivers.
    pub messages: &'a mut Vec<(u16, LinkMessage)>,
    pub network: &'a mut Network,
}

pub struct Worker {
    pub shard: Shard,
    links: WorkerLinks,
    writes: WriteAdmission<(u32, Outcome)>,
    /// The connections of the links.
    ends: Vec<(LinkId, Endpoint)>,
    /// Larger values of a primary are refused.
    value_bytes_max: u32,
    /// Messages from other workers, with their senders.
    pub messages: VecDeque<(u16, LinkMessage)>,
    /// Replies that no longer wait for replicas, each with the number of its write.
    pub released: Vec<(u32, Outcome)>,
    /// By shard of the primary that this worker follows: the position that operators see.
    pub positions: Vec<(u16, Version)>,
    /// Full copies by replica and cause.
    pub full_copies: Vec<(u128, Cause)>,
    /// All links to replicas that were ever open.
    sender_links: Vec<SenderLink>,
    /// The latest link for each followed shard.
    receiver_links: Vec<(u16, Arc<ReceiverCounters>)>,
}

struct SenderLink {
    replica: u128,
    counters: Arc<SenderCounters>,
    is_copy_recorded: bool,
}

/// Connects the links of a worker to the simulated network for one turn.
struct Host<'a> {
    ends: &'a mut Vec<(LinkId, Endpoint)>,
    messages: &'a mut Vec<(u16, LinkMessage)>,
    network: &'a mut Network,
    at: Duration,
    /// The link that sent last in this turn.
    last: Option<LinkId>,
}

impl Host<'_> {
    fn end(&self, link: LinkId) -> Endpoint {
        self.ends.iter().find(|(open, _)| *open == link).expect("a link stays until it is closed").1
    }
}

impl LinkHost for Host<'_> {
    fn transfer(&mut self, link: LinkId, output: &mut SendBuffer, _: bool) -> Result<bool, String> {
        if !output.is_empty() {
            self.network.send(
                self.end(link),
                &output.pieces().collect::<Vec<_>>().concat(),
                self.at,
            );
            output.clear();
            self.last = Some(link);
        }
        Ok(true)
    }

    fn close(&mut self, link: LinkId) -> bool {
        // The last bytes of a link must still arrive. The other end closes after it has read them.
        if self.last != Some(link) {
            self.network.cut(self.end(link));
        }
        self.ends.retain(|(open, _)| *open != link);
        true
    }

    fn send(&mut self, worker: u16, message: LinkMessage) {
        self.messages.push((worker, message));
    }
}

impl Worker {
    pub fn new(
        mut shard: Shard,
        replication: &Arc<Replication>,
        value_bytes_max: u32,
        moment: Moment,
    ) -> Self {
        Self {
            writes: WriteAdmission::new(&mut shard, replication, moment),
            shard,
            links: WorkerLinks::new(Arc::clone(replication)),
            ends: Vec::new(),
            value_bytes_max,
            messages: VecDeque::new(),
            released: Vec::new(),
            positions: Vec::new(),
            full_copies: Vec::new(),
            sender_links: Vec::new(),
            receiver_links: Vec::new(),
        }
    }

    /// Opens a link whose handshake is complete.
    pub fn open_link(
        &mut self,
        end: Endpoint,
        link: GreetedLink,
        moment: Moment,
        replication: &Replication,
    ) {
        let opened = self.links.open(link, self.shard.id(), self.value_bytes_max, moment);
        self.ends.push((opened.expect("the node is running"), end));
        match replication.links.all().pop().expect("the link was just added") {
            LinkInfo::Sender { node, counters, .. } => {
                self.sender_links.push(SenderLink {
                    replica: node,
                    counters,
                    is_copy_recorded: false,
                });
            }
            LinkInfo::Subscriber { .. } => {}
            LinkInfo::Receiver { shard, counters, .. } => {
                self.receiver_links.retain(|(followed, _)| *followed != shard);
                self.receiver_links.push((shard, counters));
            }
        }
    }

    pub fn close_links(&mut self, to_replicas: bool, to_sources: bool) {
        self.links.close(to_replicas, to_sources);
    }

    /// Executes a client's write. `None`: the reply waits for replicas.
    pub fn write(&mut self, number: u32, write: &Write<'_>, moment: Moment) -> Option<Outcome> {
        if let Some(refusal) = self.writes.refusal() {
            return Some(Outcome::bare(Status::Refused(refusal)));
        }
        self.writes.apply(&mut self.shard, write, moment, |outcome| (number, outcome))
    }

    /// Like [`Worker::write`], for a write of another site.
    pub fn write_from_site(
        &mut self,
        number: u32,
        write: &Write<'_>,
        origin: SiteOrigin,
        moment: Moment,
    ) -> Option<Outcome> {
        if let Some(refusal) = self.writes.refusal() {
            return Some(Outcome::bare(Status::Refused(refusal)));
        }
        let before = self.shard.latest();
        let outcome = self.shard.apply_from_site(write, origin, moment.now);
        let has_changes = self.shard.latest() != before;
        self.writes
            .admit_reply(&self.shard, has_changes, (number, outcome), moment.at)
            .map(|it| it.1)
    }

    /// Runs the replication part of a real worker's turn.
    pub fn turn(&mut self, worker_context: WorkerContext<'_>, moment: Moment) {
        let WorkerContext { replication, reader, messages, network } = worker_context;
        for (link, end) in &self.ends {
            match network.receive(*end, moment.at) {
                Some(bytes) if bytes.is_empty() => {}
                Some(bytes) => self.links.handle_bytes(*link, &bytes, moment),
                None => self.links.handle_failure(*link, "the connection is cut"),
            }
        }
        let mut host = Host { ends: &mut self.ends, messages, network, at: moment.at, last: None };
        let mut context = LinkContext { shard: &mut self.shard, reader, host: &mut host, moment };
        while let Some((worker, message)) = self.messages.pop_front() {
            self.links.handle_message(worker, message, &mut context);
        }
        self.links.may_hold_fills = moment.at.as_secs().is_multiple_of(2);
        self.links.poll(&mut self.writes, &mut context, TURN_BYTES);
        while let Some(((number, mut outcome), in_doubt)) =
            self.links.next_reply(&mut self.writes, &mut context)
        {
            if in_doubt {
                outcome.status = Status::Refused(WriteRefusal::InDoubt);
            }
            self.released.push((number, outcome));
        }
        let limit = replication.options.window_bytes + WINDOW_SLACK_BYTES;
        assert!(
            self.links.senders().all(|(_, sender)| sender.unacknowledged() <= limit),
            "the link exceeds its window"
        );
        self.note_progress();
    }

    /// Updates the full copies and positions from the counters of the links.
    fn note_progress(&mut self) {
        for SenderLink { replica, counters, is_copy_recorded } in &mut self.sender_links {
            if !*is_copy_recorded {
                let full_copies = Cause::ALL
                    .into_iter()
                    .filter(|cause| counters.copies[cause.number()].value() > 0);
                let before = self.full_copies.len();
                self.full_copies.extend(full_copies.map(|cause| (*replica, cause)));
                *is_copy_recorded = self.full_copies.len() > before;
            }
        }
        for (shard, counters) in &self.receiver_links {
            let position = Version(counters.position.load(Ordering::Relaxed));
            // Before the primary accepts the link, both are zero.
            if position != Version::ZERO || counters.copying.load(Ordering::Relaxed) != 0 {
                self.positions.retain(|(followed, _)| followed != shard);
                self.positions.push((*shard, position));
            }
        }
    }

    /// Forgets the positions in the former source, after all links to it are closed.
    pub fn forget_positions(&mut self) {
        self.positions.clear();
        self.receiver_links.clear();
    }

    /// Adds the full copies, NACKs and resumptions of the links to replicas to `sum`.
    pub fn report(&self, sum: &mut EventCounts) {
        for SenderLink { counters, .. } in &self.sender_links {
            Cause::ALL.iter().for_each(|cause| {
                sum.record_copies(*cause, counters.copies[cause.number()].value())
            });
            sum.record_many(Event::Nack, counters.nacks.value());
            sum.record_many(Event::Resume, counters.resumes.value());
        }
    }

    /// The position that a replica has acknowledged; zero if it does not follow this shard.
    pub fn position_of(&self, replica: u128) -> Version {
        let of_replica =
            self.links.senders().filter(|(node, sender)| *node == replica && sender.is_following());
        of_replica.map(|(_, sender)| sender.position()).max().unwrap_or_default()
    }

    /// Whether this number of replicas follow the shard and have caught up.
    pub fn is_followed_by(&self, replicas: usize) -> bool {
        let level = self
            .links
            .senders()
            .filter(|(_, sender)| sender.is_following() && sender.is_up_to_date());
        level.count() == replicas
    }
}
