//! The queue of the cluster thread.

use std::sync::Arc;

use ringcache_cluster::{ClusterNode, Envelope, StoreReply, Time};
use ringcache_worker::tasks::TaskSender;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::task::unconstrained;

use super::ClusterStopped;
use super::moves::MoveHost;
use super::node_list::IpAddresses;

/// Capacity of the queue. If it is full, the connections take turns, and no message is lost.
const EVENTS_MAX: usize = 256;

/// An event for the cluster thread.
pub(super) enum Event {
    /// A message of another node.
    Received(Envelope),
    /// The write with this number is on disk.
    Persisted(u64),
    /// The outcome of a request to etcd.
    StoreReplied(StoreReply),
    /// A function that another thread runs on this one.
    Call(Call),
    /// The workers run, and can forward commands.
    WorkersStarted(TaskSender, Arc<dyn MoveHost>),
    /// The node has the role of the assignment with this number.
    RoleAssigned(u64),
    /// The IP addresses of the cluster's hosts.
    NamesResolved(IpAddresses),
}

type Call = Box<dyn FnOnce(&mut ClusterNode, Time) + Send>;

/// The sending end of the queue.
#[derive(Clone)]
pub(super) struct Events(Sender<Event>);

impl Events {
    pub fn new() -> (Self, Receiver<Event>) {
        let (sender, receiver) = mpsc::channel(EVENTS_MAX);
        (Self(sender), receiver)
    }

    /// Blocks while the queue is full, also on the thread of another runtime.
    pub fn send(&self, event: Event) -> Result<(), ClusterStopped> {
        futures_lite::future::block_on(unconstrained(self.0.send(event))).or(Err(ClusterStopped))
    }

    /// Returns false if the queue is full.
    pub fn try_send(&self, event: Event) -> bool {
        self.0.try_send(event).is_ok()
    }

    /// Returns false if the cluster thread has ended.
    pub async fn deliver(self, envelope: Envelope) -> bool {
        self.0.send(Event::Received(envelope)).await.is_ok()
    }
}
