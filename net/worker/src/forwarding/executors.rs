//! Chooses the worker that executes the commands of another node's worker.
//!
//! It is the one with the fewest such connections. A later connection of that peer gets the same
//! worker, so that its commands cannot overtake those of the earlier one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use ringcache_cluster::NodeId;

/// The peers that are remembered without a connection, in addition to those that have one.
const IDLE_PEERS_MAX: usize = 4096;

/// A node, and the number of its worker if it names one.
type PeerWorker = (NodeId, Option<u16>);

/// The executors of a node.
#[derive(Default)]
pub struct Executors(Mutex<Assignments>);

#[derive(Default)]
struct Assignments {
    peers: BTreeMap<PeerWorker, PeerAssignment>,
    /// The peers without a connection, by the number of the event at which they lost it.
    idle: BTreeMap<u64, PeerWorker>,
    events: u64,
    /// By worker: the number of its peers that have a connection.
    loads: Vec<usize>,
}

struct PeerAssignment {
    worker: u16,
    connections: usize,
    idle_since: u64,
}

/// Counts one connection for its worker until it is dropped.
pub struct ExecutorSeat {
    /// The worker that must get the connection.
    pub worker: u16,
    peer: PeerWorker,
    executors: Arc<Executors>,
}

impl Executors {
    /// Assigns a new connection to one of the first `workers`.
    pub fn assign(self: &Arc<Self>, peer: PeerWorker, workers: u16) -> ExecutorSeat {
        let Assignments { peers, idle, loads, .. } =
            &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        loads.resize(loads.len().max(workers.into()), 0);
        let assignment = peers.entry(peer).or_insert_with(|| {
            let worker = (0..workers).min_by_key(|worker| loads[usize::from(*worker)]);
            PeerAssignment { worker: worker.unwrap_or(0), connections: 0, idle_since: 0 }
        });
        if assignment.connections == 0 {
            idle.remove(&assignment.idle_since);
            loads[usize::from(assignment.worker)] += 1;
        }
        assignment.connections += 1;
        ExecutorSeat { worker: assignment.worker, peer, executors: Arc::clone(self) }
    }
}

impl Drop for ExecutorSeat {
    fn drop(&mut self) {
        let Assignments { peers, idle, events, loads } =
            &mut *self.executors.0.lock().unwrap_or_else(PoisonError::into_inner);
        let assignment = peers.get_mut(&self.peer).expect("only idle peers are forgotten");
        assignment.connections -= 1;
        if assignment.connections > 0 {
            return;
        }
        loads[usize::from(self.worker)] -= 1;
        *events += 1;
        assignment.idle_since = *events;
        idle.insert(*events, self.peer);
        if idle.len() > IDLE_PEERS_MAX
            && let Some((_, oldest)) = idle.pop_first()
        {
            peers.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_are_spread_and_keep_their_worker() {
        let executors = Arc::<Executors>::default();
        let connect = |node: u64| executors.assign((NodeId(node), Some(0)), 3);
        let mut seats = Vec::from_iter((0..6).map(connect));
        assert_eq!(Vec::from_iter(seats.iter().map(|seat| seat.worker)), [0, 1, 2, 0, 1, 2]);
        seats.retain(|seat| seat.worker != 1);
        assert_eq!(connect(5).worker, 2);
        seats.extend([connect(6), connect(7), connect(8)]);
        assert_eq!([6, 7, 4].map(|node| connect(node).worker), [1; 3]);
        (100..3 * IDLE_PEERS_MAX as u64).for_each(|node| drop(connect(node)));
        assert_eq!(executors.0.lock().unwrap().peers.len(), IDLE_PEERS_MAX + seats.len());
    }
}
