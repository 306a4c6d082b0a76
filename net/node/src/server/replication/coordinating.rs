//! The thread that drives [`Roles`]: it dials the links that the role needs, and watches over them.

use std::io;
use std::sync::PoisonError;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use ringcache_cluster::NodeId;
use ringcache_replication::links::LinkEnd;
use ringcache_replication::role::{Role, SourceId};
use ringcache_replication::roles::requests::{PendingCommands, RoleRequest};
use ringcache_replication::roles::{RoleAction, RoleEvent, Roles};
use ringcache_replication::state::LinkInfo;
use ringcache_replication::wire::greeting::{Hello, Purpose};

use super::node_file::random_u128;
use super::{ThreadContext, start_thread};
use crate::peer::PeerStream;

/// How often a node checks whether it has enough memory for its primary's records, and how far its
/// peers have progressed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a peer may go without being followed by this node before a warning is logged.
const PEER_WARNING_DELAY: Duration = Duration::from_secs(10);

/// A dialled link whose handshake is complete.
pub(super) struct NewConnection {
    stream: PeerStream,
    peer: Hello,
    address: String,
}

impl ThreadContext {
    /// Executes the actions that [`Roles`] decides on and reports their results to it.
    pub(super) fn coordinate(&self, received: &mpsc::Receiver<RoleRequest>) {
        let sources = self.replication.options.sources();
        let histories = self.replication.histories().clone();
        let mut roles = Roles::new(
            self.replication.role(),
            histories,
            sources,
            self.replication.options.on_new_history,
            random_u128,
        );
        let (began, mut commands) = (Instant::now(), PendingCommands::default());
        let (mut evictions, mut unlisted_since) = (None, None);
        loop {
            self.watch_memory(&mut evictions);
            self.replication.update_exchanged(began.elapsed());
            self.publish_sources(&roles);
            self.watch_peers(&mut unlisted_since);
            self.stop_if_failed();
            while let Some(action) = roles.poll(began.elapsed()) {
                self.execute(action, &mut commands);
            }
            let due = roles.next_timeout().map(|due| due.saturating_sub(began.elapsed()));
            match received.recv_timeout(due.unwrap_or(POLL_INTERVAL).min(POLL_INTERVAL)) {
                Ok(request) => commands.deliver(request, &mut roles, began.elapsed()),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// Stops the node if it cannot take part in its cluster. `serve` returns the reason.
    fn stop_if_failed(&self) {
        if self.cluster.as_ref().is_some_and(|cluster| cluster.has_failed()) {
            self.shared.stopping.store(true, Ordering::SeqCst);
            self.tasks.wake_all();
        }
    }

    /// Publishes for operators which nodes this one follows, and the state of each link.
    fn publish_sources(&self, roles: &Roles) {
        let entries = self.replication.links.all();
        self.replication.sources.update(roles.sources(), |source| {
            let is_copying = |entry: &LinkInfo| {
                matches!(entry, LinkInfo::Receiver { address, counters, .. }
                if address == source && counters.copying.load(Ordering::Relaxed) != 0)
            };
            entries.iter().any(is_copying)
        });
    }

    /// Logs a warning once if a peer follows this node but this node does not follow it. That peer
    /// receives writes from here, but its own writes do not arrive.
    fn watch_peers(&self, since: &mut Option<(Instant, bool)>) {
        if !self.replication.has_unlisted_peer() {
            return *since = None;
        }
        let (since, has_warned) = since.get_or_insert((Instant::now(), false));
        if !*has_warned && since.elapsed() > PEER_WARNING_DELAY {
            tracing::warn!(
                "a peer follows this node, but this node does not follow it: add it with --peer, \
                 or check the network"
            );
            *has_warned = true;
        }
    }

    /// Logs a warning once if a replica evicts on its own. `before` has the numbers of its own and
    /// of its primary's evictions when the node became a replica, and whether it has warned.
    fn watch_memory(&self, before: &mut Option<(u64, u64, bool)>) {
        if self.replication.role() != Role::Replica {
            return *before = None;
        }
        let stats = self.shared.engine.node_stats();
        let lost = stats.evictions + stats.no_memory;
        let (own, followed, has_warned) =
            before.get_or_insert((lost, stats.evicted_by_peers, false));
        // A full node of its primary's size evicts a few records after a change of roles or a move.
        let usual = stats.evicted_by_peers.saturating_sub(*followed) + stats.items / 16;
        if !*has_warned && lost.saturating_sub(*own) > usual {
            tracing::warn!(
                lost,
                "replica is evicting: it has less memory than its primary's records need, or its \
                 flash or compression is too slow, unless the primary evicts too"
            );
            *has_warned = true;
        }
    }

    fn execute(&self, action: RoleAction, commands: &mut PendingCommands) {
        match action {
            RoleAction::SetRole(role) => {
                let mode = self.replication.control.mode();
                tracing::info!(role = role.name(), mode, "the role has changed");
                self.replication.set_role(role);
                // Sleeping workers must apply the new role.
                self.tasks.wake_all();
            }
            RoleAction::SetGuarantee(guarantee) => self.replication.set_guarantee(guarantee),
            RoleAction::SetHistories(histories) => self.replication.set_histories(histories),
            RoleAction::SetRefusesEmpty(refuses) => self.replication.set_refuses_empty(refuses),
            RoleAction::Answer(result) => commands.answer(result),
            RoleAction::CloseLinksToSources => self.close_links(false, true),
            RoleAction::CloseLinksToReplicas => self.close_links(true, false),
            RoleAction::Dial { source, address, shard } => {
                self.start_dialling(source, address, shard)
            }
            RoleAction::Open { source, shard, state, progress, is_peer, refuse_empty } => {
                let Some(NewConnection { stream, peer, address }) =
                    self.take_dialled(source, shard)
                else {
                    unreachable!("a link is stored before its event is sent");
                };
                let end =
                    LinkEnd::Receiver { source, shard, state, progress, is_peer, refuse_empty };
                self.hand_over(shard % self.tasks.workers(), stream, peer, address, end, None);
            }
            RoleAction::Discard { source, shard } => drop(self.take_dialled(source, shard)),
        }
    }

    fn take_dialled(&self, source: SourceId, shard: u16) -> Option<NewConnection> {
        self.dialled.lock().unwrap_or_else(PoisonError::into_inner).remove(&(source, shard))
    }

    fn start_dialling(&self, source: SourceId, address: String, shard: u16) {
        if self.shared.stopping.load(Ordering::Relaxed) {
            let result = Err("the node is stopping".to_owned());
            return self.replication.roles.notify(RoleEvent::Dialled { source, shard, result });
        }
        let context = self.clone();
        let run = move || {
            let result =
                context.dialler.dial(&address, shard, Purpose::Link).and_then(|(stream, peer)| {
                    context.check_source(&peer)?;
                    let shards = peer.shards;
                    let dialled = NewConnection { stream, peer, address };
                    let mut waiting =
                        context.dialled.lock().unwrap_or_else(PoisonError::into_inner);
                    waiting.insert((source, shard), dialled);
                    Ok(shards)
                });
            let result = result.map_err(|error| error.to_string());
            context.replication.roles.notify(RoleEvent::Dialled { source, shard, result });
        };
        if let Err(error) = start_thread("greeting", run) {
            let result = Err(format!("cannot start a thread for the handshake: {error}"));
            self.replication.roles.notify(RoleEvent::Dialled { source, shard, result });
        }
    }

    /// Checks whether this node can follow `peer`.
    fn check_source(&self, peer: &Hello) -> io::Result<()> {
        let number = self.replication.options.node_number;
        let reason = match self.replication.role() {
            _ if peer.node == self.replication.node => "this is the node itself".to_owned(),
            Role::Peer if peer.number == number => {
                format!(
                    "both nodes have the number {number}: each peer needs a different --node-number"
                )
            }
            Role::Replica if !self.is_assigned_primary(peer) => {
                "the cluster has not made this process the primary".to_owned()
            }
            _ => return Ok(()),
        };
        Err(io::Error::new(io::ErrorKind::InvalidInput, reason))
    }

    /// Whether this replica may follow `peer`. In a cluster, a primary that was killed and started
    /// again has the same address, but no records. A replica that followed it would delete its own
    /// records just before it takes over.
    fn is_assigned_primary(&self, peer: &Hello) -> bool {
        let Some(cluster) = &self.cluster else { return true };
        let primary = cluster.call(|node, _| Some(node.topology()?.group_of(node.id())?.primary));
        primary == Ok(Some(NodeId(peer.node as u64)))
    }
}
