//! Keeps the commands that one client of another node sends for one key in order.
//!
//! They arrive as a *run*: frames that directly follow each other, without a wait for the replies.
//! After one refusal, the rest of the run is refused too, so its sender can repeat all of it
//! elsewhere. Only commands that wait, for example for a replica, leave any state.

use std::collections::VecDeque;

use ringcache_engine::Slot;
use ringcache_uring::limits::OUTPUT_BYTES_KEPT;
use rustc_hash::FxHashMap;

use super::terms::{Ask, RequestTerms, SequenceId};
use crate::limits::FORWARD_SPARE_RELAYS_MAX;

/// A command of another node, without its bytes.
#[derive(Clone, Copy, Debug)]
pub struct OrderedCommand {
    pub number: u64,
    pub slot: Slot,
    pub terms: RequestTerms,
}

/// What must happen to a command whose turn has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SequenceVerdict {
    Execute,
    Refuse,
}

/// The sequences of one connection.
///
/// Each command gets its verdict from [`Sequences::admit`] or later from [`Sequences::next_ready`].
/// Then call [`Sequences::finish`] for it, exactly once.
#[derive(Default)]
pub struct Sequences {
    /// The sequence of the latest frame. It is kept while idle, because its run may continue.
    newest: (SequenceId, Sequence),
    busy: FxHashMap<SequenceId, Sequence>,
    spare: Vec<Sequence>,
    /// The sequences whose oldest waiting command may have its turn.
    ready: VecDeque<SequenceId>,
    /// The memory of the waiting commands.
    pub waiting_bytes: usize,
}

#[derive(Default)]
struct Sequence {
    executing: usize,
    /// Whether these commands are writes that a later write cannot overtake.
    admits_writes: bool,
    /// The length of the latest reply. `None` after a refusal.
    reply_bytes: Option<usize>,
    /// Commands with their lengths in `bytes`.
    waiting: VecDeque<(OrderedCommand, usize)>,
    bytes: VecDeque<u8>,
    /// How many of them must be refused.
    cancelled: usize,
}

impl Sequence {
    /// `None`: the command has to wait.
    fn begin(&mut self, terms: &RequestTerms) -> Option<SequenceVerdict> {
        if self.executing > 0 && !(self.admits_writes && terms.ask == Ask::Write) {
            return None;
        }
        let may_follow = |most: u32| self.reply_bytes.is_some_and(|bytes| bytes <= most as usize);
        let is_allowed = self.cancelled == 0 && terms.after.is_none_or(may_follow);
        self.executing += 1;
        self.cancelled = self.cancelled.saturating_sub(1);
        (self.admits_writes, self.reply_bytes) = (false, Some(0));
        Some(if is_allowed { SequenceVerdict::Execute } else { SequenceVerdict::Refuse })
    }

    fn is_idle(&self) -> bool {
        self.executing == 0 && self.waiting.is_empty()
    }
}

impl Sequences {
    /// Accepts the next command of the connection. `None`: it waits for an earlier one.
    pub fn admit(&mut self, command: OrderedCommand, bytes: &[u8]) -> Option<SequenceVerdict> {
        self.make_newest(command.terms.sequence);
        let sequence = &mut self.newest.1;
        if sequence.waiting.is_empty()
            && let Some(verdict) = sequence.begin(&command.terms)
        {
            return Some(verdict);
        }
        sequence.waiting.push_back((command, bytes.len()));
        sequence.bytes.extend(bytes);
        self.waiting_bytes += size_of::<OrderedCommand>() + bytes.len();
        None
    }

    fn make_newest(&mut self, id: SequenceId) {
        let former = std::mem::replace(&mut self.newest.0, id);
        if former == id {
            return;
        }
        if !self.newest.1.is_idle() {
            let idle = self.spare.pop().unwrap_or_default();
            self.busy.insert(former, std::mem::replace(&mut self.newest.1, idle));
        }
        self.newest.1.reply_bytes = None;
        if let Some(busy) = self.busy.remove(&id) {
            self.newest.1 = busy;
        }
    }

    fn find(&mut self, id: SequenceId) -> Option<&mut Sequence> {
        if id == self.newest.0 { Some(&mut self.newest.1) } else { self.busy.get_mut(&id) }
    }

    /// Lets further writes begin although the write that has just begun is not done.
    pub fn admit_writes(&mut self, id: SequenceId) {
        self.find(id).expect("its command is executing").admits_writes = true;
    }

    /// Ends a command with the length of its whole reply, or `None` if it was refused.
    pub fn finish(&mut self, id: SequenceId, reply_bytes: Option<usize>) {
        let sequence = self.find(id).expect("its command is executing");
        sequence.executing -= 1;
        sequence.reply_bytes = sequence.reply_bytes.and(reply_bytes);
        if !sequence.waiting.is_empty() {
            self.ready.extend((self.ready.front() != Some(&id)).then_some(id));
        } else if sequence.executing == 0 {
            sequence.bytes.shrink_to(OUTPUT_BYTES_KEPT);
            let has_room = self.spare.len() < FORWARD_SPARE_RELAYS_MAX;
            self.spare.extend(self.busy.remove(&id).filter(|_| has_room));
        }
    }

    pub fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Removes a command that has waited enough, and puts its bytes into `bytes`.
    pub fn next_ready(&mut self, bytes: &mut Vec<u8>) -> Option<(OrderedCommand, SequenceVerdict)> {
        loop {
            if let Some(sequence) = self.find(*self.ready.front()?)
                && let Some(&(command, length)) = sequence.waiting.front()
                && let Some(verdict) = sequence.begin(&command.terms)
            {
                sequence.waiting.pop_front();
                bytes.clear();
                bytes.extend_from_slice(&sequence.bytes.make_contiguous()[..length]);
                sequence.bytes.drain(..length);
                self.waiting_bytes -= size_of::<OrderedCommand>() + length;
                return Some((command, verdict));
            }
            self.ready.pop_front();
        }
    }

    /// Makes sure that no command that waits now is executed after a flush. Its sender may have
    /// given it up, and repeats it otherwise.
    pub fn cancel_waiting(&mut self) {
        let all = self.busy.values_mut().chain([&mut self.newest.1]);
        all.for_each(|sequence| sequence.cancelled = sequence.waiting.len());
    }
}
