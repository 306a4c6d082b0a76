//! Requests from other threads to the thread that runs [`Roles`], and their replies.

use std::collections::VecDeque;
use std::sync::mpsc::Sender;
use std::time::Duration;

use super::{CommandResult, RoleCommand, RoleEvent, Roles};
use crate::history::ReplicationState;

/// A call of a method of [`Roles`], with the channel for its result.
pub enum RoleRequest {
    /// [`Roles::handle`].
    Event(RoleEvent),
    /// [`Roles::command`].
    Command(RoleCommand, Sender<CommandResult>),
    /// [`Roles::state`] or [`Roles::final_state`].
    Query(fn(&Roles) -> ReplicationState, Sender<ReplicationState>),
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
