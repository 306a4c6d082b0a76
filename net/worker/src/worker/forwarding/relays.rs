//! Executes the commands that other nodes have forwarded to this worker, and stores those that must
//! wait for another worker or for memory.

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Slot, SlotSpan, Version};
use ringcache_protocol::context::SessionContext;
use ringcache_protocol::missed::{NOT_YET, parse_group_eviction};
use ringcache_protocol::session::relayed::{RelayStage, RelayedCommand};
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::limits::OUTPUT_BYTES_KEPT;
use ringcache_uring::sys;

use crate::endpoint::Endpoint;
use crate::forwarding::frame::{ForwardHeader, ForwardKind};
use crate::forwarding::{sequences::Sequences, terms::RequestTerms, values};
use crate::limits::FORWARD_SPARE_RELAYS_MAX;
use crate::worker::Local;
use crate::worker::table::Table;

/// The sender of a relayed command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    /// The connection to the other node. `None`: the command is from a client of this worker, and
    /// its slot moved to this node while it was waiting.
    pub connection_id: Option<ConnectionId>,
    /// The number that the proxy has assigned to the command.
    pub number: u64,
    pub slot: Slot,
    pub terms: Option<RequestTerms>,
}

/// The commands that wait for an outcome or for memory.
#[derive(Default)]
pub(super) struct Relays {
    commands: Table<(Box<RelayedCommand>, Origin)>,
    /// Commands that wait for memory.
    waiting_for_memory: Vec<u32>,
    /// Commands that may write, and wait for the flash tier.
    waiting_for_flash: Vec<u32>,
    #[expect(clippy::vec_box, reason = "the boxes themselves are reused")]
    spare: Vec<Box<RelayedCommand>>,
}

impl Relays {
    /// Executes a command of another node, which is never forwarded again. If the reply follows
    /// later, the error says whether further writes of its key may begin meanwhile.
    pub fn begin(
        &mut self,
        origin: Origin,
        command: &[u8],
        local: &mut Local,
    ) -> Result<Box<RelayedCommand>, bool> {
        local.counters().relayed.add(u64::from(origin.connection_id.is_some()));
        let mut relayed = self.spare.pop().unwrap_or_default();
        if let Some(age) = parse_group_eviction(command) {
            let routing = local.shared.routing.as_ref().expect("only a cluster relays commands");
            if !routing.evict_group(sys::boot_time().saturating_sub(age)) {
                relayed.reply.push(NOT_YET);
            }
            return Ok(relayed);
        }
        let (index, generation) = self.commands.reserve();
        let context = &mut local.context(Endpoint::Relay(index).id(generation), None);
        let stage = relayed.begin(command, context);
        let admits_writes = relayed.admits_writes();
        self.store_or_release(index, relayed, origin, stage).ok_or(admits_writes)
    }

    /// Continues a command that has waited. Returns it if it is complete.
    pub fn resume(
        &mut self,
        index: u32,
        local: &mut Local,
        step: impl FnOnce(&mut RelayedCommand, &mut SessionContext<'_>) -> RelayStage,
    ) -> Option<(Origin, Box<RelayedCommand>)> {
        let connection_id = Endpoint::Relay(index).id(self.commands.generation(index));
        let command = self.commands.value(index).take();
        let (mut relayed, origin) =
            command.expect("a command is kept until all outcomes have arrived");
        self.waiting_for_flash.retain(|other| *other != index);
        let stage = step(&mut relayed, &mut local.context(connection_id, None));
        Some((origin, self.store_or_release(index, relayed, origin, stage)?))
    }

    /// Stores the command if it must wait, or returns it if it is complete.
    fn store_or_release(
        &mut self,
        index: u32,
        relayed: Box<RelayedCommand>,
        origin: Origin,
        stage: RelayStage,
    ) -> Option<Box<RelayedCommand>> {
        if stage == RelayStage::Done {
            self.commands.release(index);
            return Some(relayed);
        }
        *self.commands.value(index) = Some((relayed, origin));
        match stage {
            RelayStage::LaterTurn => self.waiting_for_memory.push(index),
            RelayStage::Flash => self.waiting_for_flash.push(index),
            RelayStage::Outcome | RelayStage::Done => {}
        }
        None
    }

    /// Takes the commands that wait for memory. Resume or discard each of them.
    pub fn take_starving(&mut self) -> Vec<(u32, Origin)> {
        let origin = |index| Some((index, self.commands.value(index).as_ref()?.1));
        self.waiting_for_memory.drain(..).filter_map(origin).collect()
    }

    pub fn has_starving(&self) -> bool {
        !self.waiting_for_memory.is_empty()
    }

    pub fn discard(&mut self, index: u32) {
        self.commands.release(index);
    }

    /// Whether an earlier command from this connection waits for memory or flash, and concerns
    /// `slot`, or any slot for `None`. The proxy may have given it up, so later commands must be
    /// refused.
    #[inline]
    pub fn would_overtake(&mut self, from: ConnectionId, slot: Option<Slot>) -> bool {
        self.waiting_for_memory.iter().chain(&self.waiting_for_flash).any(|index| {
            self.commands.value(*index).as_ref().is_some_and(|(_, origin)| {
                origin.connection_id == Some(from) && slot.is_none_or(|slot| slot == origin.slot)
            })
        })
    }

    /// Whether a pending reply needs a record in these slots.
    pub fn has_pending_reads(&self, slots: SlotSpan) -> bool {
        self.commands.iter_from(0).any(|(.., (command, _))| command.has_pending_reads(slots))
    }

    /// Keeps the buffers of a complete command for the next one.
    pub fn recycle(&mut self, mut relayed: Box<RelayedCommand>) {
        if self.spare.len() < FORWARD_SPARE_RELAYS_MAX {
            relayed.is_unconfirmed = false;
            relayed.reply.clear();
            relayed.reply.bytes.shrink_to(OUTPUT_BYTES_KEPT);
            self.spare.push(relayed);
        }
    }
}

impl Origin {
    /// Appends the reply to the command, or its refusal for `None`.
    pub fn answer(
        &self,
        epoch: u64,
        relayed: Option<&mut RelayedCommand>,
        sequences: &mut Sequences,
        output: &mut SendBuffer,
    ) {
        if let Some(terms) = self.terms {
            sequences.finish(terms.sequence, relayed.as_ref().map(|relayed| relayed.reply.len()));
        }
        let Some(RelayedCommand { reply, is_unconfirmed, .. }) = relayed else {
            return push_not_served(self.number, epoch, Version::ZERO, output);
        };
        let kind = if *is_unconfirmed { ForwardKind::UnconfirmedReply } else { ForwardKind::Reply };
        let header = ForwardHeader::new(kind, self.number, epoch);
        values::push_reply(header, self.terms.as_ref(), reply, output);
    }
}

/// Appends the message that a command was not executed. `latest` is the version of records that are
/// newer than a flush, or zero.
pub(super) fn push_not_served(number: u64, epoch: u64, latest: Version, output: &mut SendBuffer) {
    let version = latest.0.to_le_bytes();
    let payload = if latest == Version::ZERO { &[][..] } else { &version };
    ForwardHeader::new(ForwardKind::NotServed, number, epoch).push(&[payload], output);
}
