//! Sends a flush to the primaries of all groups, and combines their replies.
//!
//! Slots can move meanwhile. So that no record misses the flush, a primary executes its part only
//! if it has the sender's epoch and serves all of its slots. All primaries delete up to the same
//! version. If one of them refuses, the whole flush restarts.

use std::time::Duration;

use ringcache_engine::{KeyHash, Slot, Version};
use ringcache_protocol::forward::PrimaryNeed;
use ringcache_protocol::forward::{ForwardError, ForwardedCommand, Target};
use ringcache_protocol::node_control::SessionId;
use ringcache_protocol::reply::is_success;

use super::requests::{Request, RequestState};
use super::{CompleteCommand, Errand, Proxy};
use crate::limits::{FORWARD_RETRY_PAUSE, FORWARD_TIME_MAX};

/// Identifies a command: its session, and its number there.
type CommandId = (SessionId, u32);

/// A flush. It is complete when all groups have replied.
pub(super) struct Broadcast {
    command: CommandId,
    missing: usize,
    /// The first reply, or the last one that reports an error.
    reply: Option<Result<Vec<u8>, ForwardError>>,
    /// All nodes delete records up to this version. Zero before the first part was sent.
    version: Version,
    /// The flush is not restarted after this time.
    restarts_until: Duration,
}

impl Broadcast {
    pub fn new(command: &ForwardedCommand<'_>, at: Duration) -> Self {
        Self {
            command: (command.session_id, command.number),
            missing: 0,
            reply: None,
            version: Version::ZERO,
            restarts_until: at + FORWARD_TIME_MAX / 2,
        }
    }

    /// The version of the flush that `part` belongs to. The first part decides it.
    pub fn agree_on(broadcasts: &mut [Self], part: &Request, newest: Version) -> Version {
        let broadcast = broadcasts.iter_mut().find(|one| one.command == part.id());
        let version = &mut broadcast.expect("a part belongs to a command").version;
        if *version == Version::ZERO {
            *version = newest;
        }
        *version
    }
}

impl Proxy {
    /// Adds one command for each group.
    pub(super) fn add_parts(&mut self, command: &ForwardedCommand<'_>) {
        let slots = self.routes.group_slots.clone();
        // Without any group, the command to this slot fails.
        let slots = if slots.is_empty() { vec![Slot(0)] } else { slots };
        let id = (command.session_id, command.number);
        let broadcast = self.broadcasts.iter_mut().find(|one| one.command == id);
        broadcast.expect("it was added before").missing = slots.len();
        slots.into_iter().for_each(|slot| self.add_unsent(command, slot, Errand::Part));
    }

    /// Accepts the reply of one group. Returns the command if it was the last one.
    pub(super) fn complete_part(
        &mut self,
        command: CommandId,
        reply: Result<&[u8], ForwardError>,
    ) -> Option<CompleteCommand> {
        let at = self.broadcasts.iter().position(|one| one.command == command);
        let at = at.expect("a part belongs to a command");
        let broadcast = &mut self.broadcasts[at];
        broadcast.missing -= 1;
        if broadcast.reply.is_none() || !reply.is_ok_and(is_success) {
            broadcast.reply = Some(reply.map(<[u8]>::to_vec));
        }
        if broadcast.missing > 0 {
            return None;
        }
        let Broadcast { command: (session_id, number), reply, .. } =
            self.broadcasts.swap_remove(at);
        Some(CompleteCommand { session_id, number, reply })
    }

    /// Restarts all flushes, because the groups have changed.
    pub(super) fn restart_broadcasts(&mut self) {
        for broadcast in &mut self.broadcasts {
            if self.at >= broadcast.restarts_until {
                // A group that never received the flush may have records now.
                broadcast.reply = Some(Err(ForwardError::InDoubt));
            }
        }
        let commands: Vec<CommandId> = self.broadcasts.iter().map(|one| one.command).collect();
        commands.into_iter().for_each(|command| self.restart_broadcast(command, Version::ZERO));
    }

    /// Restarts a flush, unless `restarts_until` has passed. Replies to its earlier parts are
    /// ignored. Unless `latest` is zero, the flush now deletes up to that version.
    pub(super) fn restart_broadcast(&mut self, id: CommandId, latest: Version) {
        let Some(broadcast) = self.broadcasts.iter_mut().find(|one| one.command == id) else {
            return;
        };
        if self.at >= broadcast.restarts_until {
            return;
        }
        (broadcast.reply, broadcast.version) = (None, latest);
        let (mut command, mut parts) = (Vec::new(), Vec::new());
        for (number, part) in
            self.requests.iter_mut().filter(|it| it.1.errand == Errand::Part && it.1.id() == id)
        {
            command.clone_from(&part.command);
            parts.push(number);
        }
        parts.into_iter().for_each(|number| self.requests.release(number, &mut self.lanes));
        let (session_id, number) = id;
        let first = self.unsent.len();
        self.add_parts(&ForwardedCommand {
            session_id,
            number,
            target: Target::AllNodes,
            hash: KeyHash(0),
            is_read: false,
            may_miss: false,
            key: &[],
            is_lock: false,
            need: PrimaryNeed::Execution,
            earlier_values: None,
            parts: &[&command],
        });
        let not_before = self.at + FORWARD_RETRY_PAUSE;
        for number in self.unsent.range(first..) {
            let part = self.requests.find(*number).expect("it was just added");
            part.state = RequestState::Unsent { not_before };
        }
    }
}
