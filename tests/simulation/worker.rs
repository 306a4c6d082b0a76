//! A worker of a simulated node: the links of the server, on a simulated network.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Outcome, Reader, Shard, Status, Version, Write, WriteRefusal};
use ringcache_replication::counters::{ReceiverCounters, SenderCounters};
use ringcache_replication::history::Cause;
use ringcache_replication::links::{
    GreetedLink, LinkContext, LinkHost, LinkMessage, WorkerLinks, WriteAdmission,
};
use ringcache_replication::log_receiver::shard_job::LinkId;
use ringcache_replication::state::{LinkInfo, Replication};
use ringcache_replication::wire::liveness::Moment;

use crate::event_counts::{EventCounts, Seen};
use crate::network::{End, Network};

/// Larger than any value that a client writes.
pub const VALUE_BYTES_MAX: u32 = 64 << 10;
/// About what a link of a quiet server sends in one turn.
const TURN_BYTES: usize = 256 << 10;
/// One record may be larger than the window.
const WINDOW_SLACK_BYTES: usize = 64 << 10;

/// What a worker uses in addition to its own state.
pub struct WorkerContext<'a> {
    pub replication: &'a Replication,
    pub reader: &'a Reader,
    /// Messages for other workers, with their receivers.
    pub mail: &'a mut Vec<(u16, LinkMessage)>,
    pub network: &'a mut Network,
}

pub struct Worker {
    pub shard: Shard,
    links: WorkerLinks,
    writes: WriteAdmission<(u32, Outcome)>,
    /// The connections of the links.
    ends: Vec<(LinkId, End)>,
    /// Larger values of a primary are refused.
    value_bytes_max: u32,
    /// Messages of other workers, with their senders.
    pub mail: VecDeque<(u16, LinkMessage)>,
    /// Replies that have waited for replicas: the write, its outcome.
    pub released: Vec<(u32, Outcome)>,
    /// By shard of the primary that this worker follows: the position that operators see.
    pub positions: Vec<(u16, Version)>,
    /// Full copies by replica and cause.
    pub begun: Vec<(u128, Cause)>,
    /// All links to replicas that were ever open.
    sent: Vec<Sent>,
    /// The latest link for each followed shard.
    received: Vec<(u16, Arc<ReceiverCounters>)>,
}

struct Sent {
    replica: u128,
    counters: Arc<SenderCounters>,
    has_begun: bool,
}

/// The network as links use it, for one call.
struct Host<'a> {
    ends: &'a mut Vec<(LinkId, End)>,
    mail: &'a mut Vec<(u16, LinkMessage)>,
    network: &'a mut Network,
    at: Duration,
    /// The link that has sent something in this step.
    last: Option<LinkId>,
}

impl Host<'_> {
    fn end(&self, link: LinkId) -> End {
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
        // What a link sends just before it closes still arrives. Then the other end closes too.
        if self.last != Some(link) {
            self.network.cut(self.end(link));
        }
        self.ends.retain(|(open, _)| *open != link);
        true
    }

    fn send(&mut self, worker: u16, message: LinkMessage) {
        self.mail.push((worker, message));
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
            mail: VecDeque::new(),
            released: Vec::new(),
            positions: Vec::new(),
            begun: Vec::new(),
            sent: Vec::new(),
            received: Vec::new(),
        }
    }

    /// Takes a link whose handshake is complete.
    pub fn open_link(
        &mut self,
        end: End,
        link: GreetedLink,
        moment: Moment,
        replication: &Replication,
    ) {
        let opened = self.links.open(link, self.shard.id(), self.value_bytes_max, moment);
        self.ends.push((opened.expect("the node is running"), end));
        match replication.entries().pop().expect("the link was just added") {
            LinkInfo::Sender { node, counters, .. } => {
                self.sent.push(Sent { replica: node, counters, has_begun: false });
            }
            LinkInfo::Subscriber { .. } => {}
            LinkInfo::Receiver { shard, counters, .. } => {
                self.received.retain(|(followed, _)| *followed != shard);
                self.received.push((shard, counters));
            }
        }
    }

    pub fn close_links(&mut self, to_replicas: bool, to_sources: bool) {
        self.links.close(to_replicas, to_sources);
    }

    /// A client's write. `None`: the reply waits for replicas.
    pub fn write(&mut self, number: u32, write: &Write<'_>, moment: Moment) -> Option<Outcome> {
        if let Some(refusal) = self.writes.refusal() {
            return Some(Outcome::bare(Status::Refused(refusal)));
        }
        self.writes.apply(&mut self.shard, write, moment, |outcome| (number, outcome))
    }

    /// Does what the worker of a server does with its links in a turn.
    pub fn turn(&mut self, around: WorkerContext<'_>, moment: Moment) {
        let WorkerContext { replication, reader, mail, network } = around;
        for (link, end) in &self.ends {
            match network.receive(*end, moment.at) {
                Some(bytes) if bytes.is_empty() => {}
                Some(bytes) => self.links.handle_bytes(*link, &bytes, moment),
                None => self.links.handle_failure(*link, "the connection is cut"),
            }
        }
        let mut host = Host { ends: &mut self.ends, mail, network, at: moment.at, last: None };
        let mut context = LinkContext { shard: &mut self.shard, reader, host: &mut host, moment };
        while let Some((worker, message)) = self.mail.pop_front() {
            self.links.handle_message(worker, message, &mut context);
        }
        self.links.poll(&mut self.writes, &mut context, TURN_BYTES);
        while let Some(((number, mut outcome), in_doubt)) =
            self.links.next_reply(&mut self.writes, &mut context)
        {
            if in_doubt {
                outcome.status = Status::Refused(WriteRefusal::InDoubt);
            }
            self.released.push((number, outcome));
        }
        let most = replication.options.window_bytes + WINDOW_SLACK_BYTES;
        assert!(
            self.links.senders().all(|(_, sender)| sender.unacknowledged() <= most),
            "the link exceeds its window"
        );
        self.note_progress();
    }

    /// Reads what the counters of the links show.
    fn note_progress(&mut self) {
        for Sent { replica, counters, has_begun } in &mut self.sent {
            if !*has_begun {
                let begun = Cause::ALL
                    .into_iter()
                    .filter(|cause| counters.copies[cause.number()].value() > 0);
                let before = self.begun.len();
                self.begun.extend(begun.map(|cause| (*replica, cause)));
                *has_begun = self.begun.len() > before;
            }
        }
        for (shard, counters) in &self.received {
            let position = Version(counters.position.load(Ordering::Relaxed));
            // Before the primary accepts the link, both are zero.
            if position != Version::ZERO || counters.copying.load(Ordering::Relaxed) != 0 {
                self.positions.retain(|(followed, _)| followed != shard);
                self.positions.push((*shard, position));
            }
        }
    }

    /// The node follows another one: all links to the former ones are closed.
    pub fn forget_positions(&mut self) {
        self.positions.clear();
        self.received.clear();
    }

    /// Adds what the links to replicas have done.
    pub fn report(&self, sum: &mut EventCounts) {
        for Sent { counters, .. } in &self.sent {
            Cause::ALL
                .iter()
                .for_each(|cause| sum.copy(*cause, counters.copies[cause.number()].value()));
            sum.see_many(Seen::Nack, counters.nacks.value());
            sum.see_many(Seen::Resume, counters.resumes.value());
        }
    }

    /// Up to where a replica is known to have everything.
    pub fn position_of(&self, replica: u128) -> Version {
        let of_replica =
            self.links.senders().filter(|(node, sender)| *node == replica && sender.is_following());
        of_replica.map(|(_, sender)| sender.position()).max().unwrap_or_default()
    }

    /// Whether this number of replicas follow the shard and have everything.
    pub fn is_followed_by(&self, replicas: usize) -> bool {
        let level =
            self.links.senders().filter(|(_, sender)| sender.is_following() && sender.is_level());
        level.count() == replicas
    }
}
