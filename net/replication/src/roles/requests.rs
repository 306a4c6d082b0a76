//! Requests from other threads to the thread that runs [`Roles`], and their replies.

use std::collections::VecDeque;
use std::sync::mpsc::{self, Sender};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::{CommandResult, RoleCommand, RoleEvent, Roles};
use crate::history::ReplicationState;
use crate::limits::LINK_PROMOTE_TIMEOUT;

/// A call of a method of [`Roles`], with the channel for its result.
pub enum RoleRequest {
    /// [`Roles::handle`].
    Event(RoleEvent),
    /// [`Roles::command`].
    Command(RoleCommand, Sender<CommandResult>),
    /// [`Roles::state`] or [`Roles::final_state`].
    Query(fn(&Roles) -> ReplicationState, Sender<ReplicationState>),
}

/// Sends requests from any thread to the one that runs [`Roles`]. Requests are dropped until that
/// thread has called [`RoleChannel::connect`].
#[derive(Default)]
pub struct RoleChannel(Mutex<Option<Sender<RoleRequest>>>);

impl RoleChannel {
    /// Sends all later requests to `requests`.
    pub fn connect(&self, requests: Sender<RoleRequest>) {
        *self.lock() = Some(requests);
    }

    /// Sends an event without waiting.
    pub fn notify(&self, event: RoleEvent) {
        self.send(RoleRequest::Event(event));
    }

    /// Changes the role and waits for the result. Returns `None` if the node is stopping.
    pub fn command(&self, command: RoleCommand) -> Option<CommandResult> {
        let (reply, result) = mpsc::channel();
        self.send(RoleRequest::Command(command, reply));
        result.recv_timeout(2 * LINK_PROMOTE_TIMEOUT).ok()
    }

    /// Runs `query` on the thread of [`Roles`]. Returns the default state after the timeout.
    pub fn query(
        &self,
        query: fn(&Roles) -> ReplicationState,
        timeout: Duration,
    ) -> ReplicationState {
        let (reply, state) = mpsc::channel();
        self.send(RoleRequest::Query(query, reply));
        state.recv_timeout(timeout).unwrap_or_default()
    }

    fn send(&self, request: RoleRequest) {
        if let Some(requests) = &*self.lock() {
            let _ = requests.send(request);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Sender<RoleRequest>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The operators that wait for the results of their commands, oldest first. Results for operators
/// that have disconnected are dropped.
#[derive(Default)]
pub struct PendingCommands(VecDeque<Sender<CommandResult>>);

impl PendingCommands {
    /// Passes a request to `roles`, and replies unless the result follows later.
    pub fn deliver(&mut self, request: RoleRequest, roles: &mut Roles, at: Duration) {
        match request {
            RoleRequest::Event(event) => roles.handle(event, at),
            RoleRequest::Command(command, reply) => match roles.command(command, at) {
                Ok(()) => self.0.push_back(reply),
                Err(refusal) => drop(reply.send(Err(refusal))),
            },
            RoleRequest::Query(query, reply) => drop(reply.send(query(roles))),
        }
    }

    /// Executes [`RoleAction::Answer`](super::RoleAction::Answer).
    pub fn answer(&mut self, result: CommandResult) {
        let reply = self.0.pop_front().expect("each answer belongs to an accepted command");
        let _ = reply.send(result);
    }
}
