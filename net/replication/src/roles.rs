//! Decides the role of this node, which nodes it follows, and when it connects to them.
//!
//! This is a state machine without I/O. Its thread (`net/node/src/server/replication.rs`) executes
//! the actions of [`Roles::poll`] and passes the results to [`Roles::handle`]. Each link to a
//! source has these states:
//!
//! ```text
//!           Dial            Dialled, Ok: Open     Closed
//!   Due ----------> Dialling ----------> Up ------------> Due, after a pause
//!                      |                                   ^
//!                      +---------- Dialled, Err -----------+   (the pause doubles)
//! ```
//!
//! Only this module opens links to sources, so none can open while the role changes. The role
//! changes after all these links are closed, because only then is it certain which writes this node
//! has.

pub mod requests;
mod source;

use std::collections::VecDeque;
use std::time::Duration;

use ringcache_engine::{HashSeed, Version};

use crate::guarantee::Guarantee;
use crate::history::Progress;
use crate::history::{Histories, HistoryId, OnNewHistory, ReplicationState};
use crate::limits::LINK_PROMOTE_TIMEOUT;
use crate::role::{Role, SourceId};
use crate::wire::message::Refuse;
use source::{Source, Stage};

/// The state of a node that this one follows, as [`Roles`] reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceState {
    /// Host and replication port, as the operator wrote them.
    pub address: String,
    /// All links are open, and the other node has accepted them.
    pub is_connected: bool,
    /// Why the last link failed or was closed.
    pub failure: Option<String>,
}

/// An event for [`Roles::handle`].
pub enum RoleEvent {
    /// The result of [`RoleAction::Dial`]. A new connection waits for [`RoleAction::Open`] or
    /// [`RoleAction::Discard`].
    Dialled {
        /// The node that was dialled.
        source: SourceId,
        /// Its shard.
        shard: u16,
        /// Its number of shards, or the reason for the failure.
        result: Result<u16, String>,
    },
    /// A source has accepted a link.
    Welcomed {
        /// The source.
        source: SourceId,
        /// Its shard.
        shard: u16,
        /// Its history.
        history: HistoryId,
        /// The source sends a full copy.
        copies: bool,
        /// The hash seed of the source.
        seed: HashSeed,
    },
    /// A source has refused a link. [`RoleEvent::Closed`] follows.
    Refused {
        /// The source.
        source: SourceId,
        /// The reason.
        why: Refuse,
    },
    /// A link to a source was closed.
    Closed {
        /// The source.
        source: SourceId,
        /// Its shard.
        shard: u16,
        /// How far this node has followed the shard.
        progress: Progress,
        /// The reason.
        reason: String,
    },
}

/// A command of an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RoleCommand {
    /// Stop following and accept writes.
    Promote {
        /// Promote even if a full copy is incomplete.
        force: bool,
        /// Replaces the node's guarantee before it accepts a write.
        guarantee: Option<Guarantee>,
    },
    /// Replace the primary because the cluster says so. An in-sync replica has every write that
    /// counts, even if it has never connected.
    TakeOver,
    /// Follow another node.
    Replicate {
        /// HOST:PORT of its replication port.
        address: String,
        /// By shard: the last version that this node has written, if it was a primary.
        written: Vec<Version>,
    },
    /// Follow another node with the records of an earlier process, which are unchanged.
    Resume {
        /// HOST:PORT of its replication port.
        address: String,
        /// The state that was saved with the records.
        saved: ReplicationState,
    },
}

/// The new role, or the reason why it was refused. Both are texts for the operator.
pub type CommandResult = Result<String, String>;

/// An action for the thread that runs [`Roles`].
#[derive(Clone, Debug)]
pub enum RoleAction {
    /// Connect and perform the handshake, then report [`RoleEvent::Dialled`].
    Dial {
        /// The node to dial.
        source: SourceId,
        /// Its address.
        address: String,
        /// Its shard.
        shard: u16,
    },
    /// Start to receive on a connection that was dialled.
    Open {
        /// The source.
        source: SourceId,
        /// Its shard.
        shard: u16,
        /// How far this node has followed the history of the source.
        state: ReplicationState,
        /// How far this node has followed this shard.
        progress: Progress,
        /// Both ends accept writes.
        is_peer: bool,
        /// Keep the records of this node if the source restarted empty.
        refuse_empty: bool,
    },
    /// Close a connection that was dialled but is no longer needed.
    Discard {
        /// The source.
        source: SourceId,
        /// Its shard.
        shard: u16,
    },
    /// Close all links to sources and report [`RoleEvent::Closed`] for each.
    CloseLinksToSources,
    /// Close all links to replicas, because this node is now a replica itself.
    CloseLinksToReplicas,
    /// Change the role.
    SetRole(Role),
    /// Change when writes are accepted and acknowledged.
    SetGuarantee(Guarantee),
    /// Change the histories.
    SetHistories(Histories),
    /// Set whether this replica keeps its records because its primary restarted empty.
    SetRefusesEmpty(bool),
    /// Report the result of the oldest command that [`Roles::command`] has accepted.
    Answer(CommandResult),
}

/// A change of role that waits until all links to sources are closed.
struct Change {
    command: RoleCommand,
    deadline: Duration,
}

/// The role of this node and its links to the nodes that it follows.
///
/// Pass events to [`Roles::handle`]. Then call [`Roles::poll`] until it returns `None`, and again
/// after the time that [`Roles::next_timeout`] returns.
pub struct Roles {
    role: Role,
    histories: Histories,
    sources: Vec<Source>,
    generation: u32,
    on_new_history: OnNewHistory,
    /// This node has records that clients have written: from the history that it follows, or from
    /// before a full copy in progress.
    holds_writes: bool,
    /// The source restarted empty, and an operator must decide.
    refuses_empty: bool,
    actions: VecDeque<RoleAction>,
    change: Option<Change>,
    /// Returns random IDs for new histories.
    random: Box<dyn FnMut() -> u128 + Send>,
}

impl Roles {
    /// Creates the state of a node that follows `sources`. `random` must return a random number at
    /// each call. A replica resumes from `histories.former`, the history that it followed before it
    /// was stopped.
    pub fn new(
        role: Role,
        histories: Histories,
        sources: Vec<String>,
        on_new_history: OnNewHistory,
        random: impl FnMut() -> u128 + Send + 'static,
    ) -> Self {
        let mut histories = histories;
        let saved =
            if role == Role::Replica { histories.former.take() } else { None }.unwrap_or_default();
        Self {
            role,
            histories,
            sources: sources
                .into_iter()
                .map(|address| Source::first(address, saved.clone()))
                .collect(),
            generation: 0,
            on_new_history,
            holds_writes: false,
            refuses_empty: false,
            actions: VecDeque::new(),
            change: None,
            random: Box::new(random),
        }
    }

    /// Processes an event. `at` is the current time.
    pub fn handle(&mut self, event: RoleEvent, at: Duration) {
        match event {
            RoleEvent::Dialled { source, shard, result: Ok(shards) } => {
                self.handle_dialled(source, shard, shards, at);
            }
            RoleEvent::Dialled { source, shard, result: Err(reason) } => {
                if let Some(source) = self.source(source) {
                    source.handle_dial_failed(shard, at);
                    source.note_failure(shard, reason, false);
                }
            }
            RoleEvent::Welcomed { source, shard, history, copies, seed } => {
                if let Some(source) = self.source(source) {
                    source.handle_welcomed(shard, history, copies, seed);
                    self.set_refuses_empty(false);
                }
            }
            RoleEvent::Refused { source, why } => self.handle_refused(source, why),
            RoleEvent::Closed { source, shard, progress, reason } => {
                if let Some(source) = self.source(source) {
                    source.handle_closed(shard, progress, at);
                    source.note_failure(shard, reason, true);
                }
                self.change_if_closed(at);
            }
        }
    }

    /// The nodes that this one follows.
    pub fn sources(&self) -> Vec<SourceState> {
        self.sources.iter().map(Source::state).collect()
    }

    /// The replication state for the next start, after the workers have ended. If a link may have
    /// delivered records and is still open, this is the default state, because the exact one is
    /// unknown. A link that reached its worker too late is never closed, but has changed nothing.
    pub fn final_state(&self) -> ReplicationState {
        if self.sources.iter().any(Source::has_accepted_links) {
            ReplicationState::default()
        } else {
            self.state()
        }
    }

    /// The replication state, as known from links that have ended.
    pub fn state(&self) -> ReplicationState {
        self.sources.first().map(|source| source.state.clone()).unwrap_or_default()
    }

    fn source(&mut self, id: SourceId) -> Option<&mut Source> {
        if id.generation != self.generation { None } else { self.sources.get_mut(id.index) }
    }

    /// If the source restarted empty, its links are refused at each attempt. They are still dialled
    /// again, because the source may get its records back.
    fn handle_refused(&mut self, id: SourceId, why: Refuse) {
        let is_refused = self.refuses_empty;
        let Some(source) = self.source(id).filter(|_| why == Refuse::Empty && !is_refused) else {
            return;
        };
        let address = &source.address;
        tracing::warn!(
            source = address,
            "the primary restarted empty, and this replica keeps its records: make it the primary \
             with `ringctl promote`, or discard its records with `ringctl replicate {address}`"
        );
        self.set_refuses_empty(true);
    }

    fn set_refuses_empty(&mut self, refuses: bool) {
        if self.refuses_empty != refuses {
            self.refuses_empty = refuses;
            self.actions.push_back(RoleAction::SetRefusesEmpty(refuses));
        }
    }

    fn handle_dialled(&mut self, id: SourceId, shard: u16, shards: u16, at: Duration) {
        let (is_changing, is_peer) = (self.change.is_some(), self.role == Role::Peer);
        let (on_new_history, held_writes) = (self.on_new_history, self.holds_writes);
        let mut action = RoleAction::Discard { source: id, shard };
        if let Some(source) = self.source(id) {
            if is_changing {
                source.handle_dial_failed(shard, at);
            } else if source.handle_dialled(shard, shards, at) {
                let state = source.state.clone();
                let progress = source.links[usize::from(shard)].progress.clone();
                let holds_writes = state.has_writes() || held_writes && !state.is_complete();
                let may_keep = on_new_history == OnNewHistory::Keep && !is_peer;
                let refuse_empty = may_keep && holds_writes && !source.is_trusted;
                self.holds_writes = holds_writes;
                action =
                    RoleAction::Open { source: id, shard, state, progress, is_peer, refuse_empty };
            }
        }
        self.actions.push_back(action);
    }

    /// Returns the next action, or `None` if there is nothing to do at the moment.
    pub fn poll(&mut self, at: Duration) -> Option<RoleAction> {
        self.change_if_closed(at);
        if let Some(action) = self.actions.pop_front() {
            return Some(action);
        }
        if self.change.is_some() {
            return None;
        }
        let generation = self.generation;
        self.sources.iter_mut().enumerate().find_map(|(index, source)| {
            let shard = source.next_to_dial(at)?;
            let address = source.address.clone();
            Some(RoleAction::Dial { source: SourceId { index, generation }, address, shard })
        })
    }

    /// When [`Roles::poll`] must be called even if no event arrives.
    pub fn next_timeout(&self) -> Option<Duration> {
        if let Some(change) = &self.change {
            return Some(change.deadline);
        }
        let links = self.sources.iter().flat_map(|source| &source.links);
        links
            .filter_map(|link| if let Stage::Due(due) = link.stage { Some(due) } else { None })
            .min()
    }

    /// Begins to execute a command. One [`RoleAction::Answer`] follows.
    ///
    /// Errors: another command is in progress, or the current role does not allow this one.
    pub fn command(&mut self, command: RoleCommand, at: Duration) -> Result<(), String> {
        let refusal = match (&command, self.role) {
            _ if self.change.is_some() => {
                Some("another change of the role is in progress".to_owned())
            }
            (RoleCommand::Promote { .. } | RoleCommand::TakeOver, Role::Primary | Role::Peer) => {
                Some(format!("this node is already a {}", self.role.name()))
            }
            (RoleCommand::Replicate { .. } | RoleCommand::Resume { .. }, Role::Peer) => {
                Some("a peer can only follow its peers".to_owned())
            }
            _ => None,
        };
        if let Some(why) = refusal {
            return Err(why);
        }
        self.change = Some(Change { command, deadline: at + LINK_PROMOTE_TIMEOUT });
        self.actions.push_back(RoleAction::CloseLinksToSources);
        self.change_if_closed(at);
        Ok(())
    }

    /// Executes the pending command when all links to sources are closed or the deadline has
    /// passed.
    fn change_if_closed(&mut self, at: Duration) {
        let is_closed = !self.sources.iter().any(Source::has_links);
        let Some(change) = self.change.take_if(|change| is_closed || at >= change.deadline) else {
            return;
        };
        // If a link is still open, the node may have more writes than were reported.
        let source = self.sources.first().filter(|_| is_closed);
        let followed = source.map(|source| source.state.clone()).unwrap_or_default();
        match change.command {
            RoleCommand::Promote { force, guarantee } => {
                self.promote(followed, force, guarantee, at)
            }
            RoleCommand::TakeOver => self.promote(followed, true, None, at),
            RoleCommand::Replicate { address, written } => {
                let state = match self.role {
                    Role::Replica => followed,
                    // Replicas of this node have followed its own history, so its own writes define
                    // its position there.
                    _ => ReplicationState::of_own(self.histories.current, written),
                };
                self.follow(address, state, at);
            }
            RoleCommand::Resume { address, saved } => self.follow(address, saved, at),
        }
    }

    fn follow(&mut self, address: String, state: ReplicationState, at: Duration) {
        let text = format!("replica of {address}");
        self.change_role(Role::Replica, vec![Source::new(address, state, at)]);
        self.actions.push_back(RoleAction::Answer(Ok(text)));
    }

    fn promote(
        &mut self,
        followed: ReplicationState,
        force: bool,
        guarantee: Option<Guarantee>,
        at: Duration,
    ) {
        let is_complete = followed.is_complete();
        if !is_complete && !force {
            let why =
                "the full copy is incomplete: promote another replica, or use --force".to_owned();
            self.sources.iter_mut().for_each(|source| source.retry_now(at));
            return self.actions.push_back(RoleAction::Answer(Err(why)));
        }
        let former = is_complete.then_some(followed);
        self.histories = Histories {
            current: HistoryId((self.random)() | 1),
            former,
            began_empty: !is_complete,
        };
        self.actions.extend(guarantee.map(RoleAction::SetGuarantee));
        self.change_role(Role::Primary, Vec::new());
        let text = format!("primary of history {}", self.histories.current);
        self.actions.push_back(RoleAction::Answer(Ok(text)));
    }

    fn change_role(&mut self, role: Role, sources: Vec<Source>) {
        self.role = role;
        self.generation += 1;
        self.sources = sources;
        self.set_refuses_empty(false);
        self.actions.push_back(RoleAction::CloseLinksToSources);
        if role == Role::Replica {
            self.actions.push_back(RoleAction::CloseLinksToReplicas);
        }
        self.actions.push_back(RoleAction::SetHistories(self.histories.clone()));
        self.actions.push_back(RoleAction::SetRole(role));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Without its state, a restarted replica would copy even an empty primary.
    #[test]
    fn a_link_that_opens_during_the_shutdown_does_not_erase_the_state() {
        let (history, at) = (HistoryId(7), Duration::ZERO);
        let state = ReplicationState::of_own(history, [Version(1 << 60)]);
        let histories =
            Histories { current: HistoryId(9), former: Some(state.clone()), began_empty: false };
        let mut roles =
            Roles::new(Role::Replica, histories, vec!["a:1".into()], OnNewHistory::Keep, || 1);
        let Some(RoleAction::Dial { source, shard, .. }) = roles.poll(at) else {
            panic!("no dial")
        };
        roles.handle(RoleEvent::Dialled { source, shard, result: Ok(1) }, at);
        assert_eq!(roles.final_state(), state);
        roles.handle(
            RoleEvent::Welcomed { source, shard, history, copies: false, seed: state.seed },
            at,
        );
        assert_eq!(roles.final_state(), ReplicationState::default());
    }
}
