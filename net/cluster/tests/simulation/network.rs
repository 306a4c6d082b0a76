//! The network between simulated machines: names, cuts, distance, bandwidth, and messages that are
//! lost, late or repeated.

use std::time::Duration;

use ringcache_cluster::{Address, ClusterMessage, Envelope, NodeId};

use crate::machine::{MS, Micros, Process};
use crate::records::{DataMessage, DataPath};
use crate::store::STORE;
use crate::world::{Event, World};

pub enum Message {
    Cluster(Envelope),
    Data(NodeId, DataMessage),
}

/// The links between the machines.
#[derive(Clone, Copy, Debug, Default)]
pub struct Links {
    /// The round trip between two hosts of different parity.
    pub distance: Micros,
    /// The time that each entry of a log takes. `None`: there is no limit.
    pub entry_time: Option<Micros>,
}

impl World {
    fn distance(&self, from: usize, to: usize) -> Micros {
        if (self.host_of(from) + self.host_of(to)) % 2 == 1 { self.links.distance } else { 0 }
    }

    /// The machine that answers at an address. Its port is the number of the machine.
    pub fn resolve(&self, address: &Address) -> Option<usize> {
        let at: usize = address.rsplit_once(':')?.1.parse().ok()?;
        let machine = self.machines.get(at)?;
        let is_name = *address == machine.name;
        (if is_name { machine.nameless_until <= self.now } else { *address == machine.address })
            .then_some(at)
    }

    /// The machine to which a message goes. The greeting of a connection tells its sender which
    /// process is there, and a node refuses its own connections.
    pub fn connect(&mut self, at: usize, to: &Address, message: &ClusterMessage) -> Option<usize> {
        let other = self.resolve(to)?;
        let is_new = other == at || matches!(message, ClusterMessage::Inquiry(_));
        if let Some(node) = self.machines[other].id().filter(|_| is_new && !self.is_cut(at, other))
        {
            self.machines[at].process.as_mut()?.node.note_reached(to, node);
        }
        (other != at).then_some(other)
    }

    pub fn machine_of(&self, node: NodeId) -> Option<usize> {
        let runs = |at: &usize| self.machines.get(*at).is_some_and(|it| it.id() == Some(node));
        self.homes.get(&node).copied().filter(runs)
    }

    pub fn is_cut(&self, from: usize, to: usize) -> bool {
        self.island.contains(&from) != self.island.contains(&to)
            || self.cuts.get(&(from, to)).is_some_and(|end| *end > self.now)
    }

    pub fn cut(&mut self, from: usize, to: usize, time: Micros) {
        let end = self.cuts.entry((from, to)).or_default();
        *end = (self.now + time).max(*end);
    }

    /// Cuts all links of a machine in the given directions.
    pub fn isolate(&mut self, at: usize, time: Micros, incoming: bool, outgoing: bool) {
        for other in (0..self.machines.len()).chain([STORE]).filter(|other| *other != at) {
            if incoming {
                self.cut(other, at, time);
            }
            if outgoing {
                self.cut(at, other, time);
            }
        }
    }

    /// Messages of the cluster are lost, late and repeated. Data uses connections, which only
    /// break.
    pub fn send(&mut self, from: usize, to: usize, message: Message) {
        let loss = self.options.loss;
        if self.random.percent(loss) {
            return;
        }
        if let Message::Cluster(message) = &message
            && self.random.percent(loss)
        {
            let delay = self.random.next() % (800 * MS);
            let message = Message::Cluster(message.clone());
            self.schedule(delay, Event::Deliver { from, to, message });
        }
        let is_late = self.random.percent(self.options.late);
        let delay = 50 + self.random.next() % if is_late { 400 * MS } else { 2 * MS };
        let late_until = match &message {
            Message::Cluster(envelope) => match envelope.message {
                ClusterMessage::Topology(_) | ClusterMessage::Change(_) => {
                    self.machines[to].late_news_until
                }
                ClusterMessage::Request(_) => self.machines[to].late_requests_until,
                _ => 0,
            },
            Message::Data(..) => 0,
        };
        let delay = delay + self.distance(from, to) / 2 + late_until.saturating_sub(self.now);
        let delay = delay + self.time_on_link(from, to, &message);
        self.schedule(delay, Event::Deliver { from, to, message });
    }

    /// Replaces a change that fits with its result, so that a thousand nodes share one copy.
    fn share_topology(&self, to: usize, message: Message) -> Message {
        let epoch = self.machines[to].process.as_ref().map(Process::epoch);
        if let Message::Cluster(envelope) = &message
            && let ClusterMessage::Change(change) = &envelope.message
            && epoch == Some(change.base)
            && let Some(result) = self.oracle.history().rfind(|it| it.epoch == change.epoch)
        {
            let message = ClusterMessage::Topology(result.clone());
            return Message::Cluster(Envelope { message, ..envelope.clone() });
        }
        message
    }

    pub fn deliver(&mut self, from: usize, to: usize, message: Message) {
        if self.is_cut(from, to) {
            return;
        }
        let round_trip = Duration::from_micros(self.distance(from, to) + 5 * MS);
        let path =
            DataPath { round_trip, entry_time: self.links.entry_time.map(Duration::from_micros) };
        let message = if self.is_large() { self.share_topology(to, message) } else { message };
        let machine = &mut self.machines[to];
        if let (Message::Cluster(envelope), Some(program)) = (&message, &mut machine.program)
            && !program.can_read(envelope)
        {
            return;
        }
        let (now, is_blocked) = (machine.clock(self.now), machine.blocked_until > self.now);
        let process = machine.process.as_mut().expect("checked by the caller");
        match message {
            Message::Cluster(envelope) => {
                process.node.receive(&envelope.from, envelope.message, now)
            }
            Message::Data(..) if is_blocked => {}
            Message::Data(sender, message) => {
                let (node, records) = (&mut process.node, &mut process.records);
                process.threads.receive(node, records, (sender, path), message, now);
            }
        }
    }
}
