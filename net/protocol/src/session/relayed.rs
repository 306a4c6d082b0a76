//! Executes a command that another node has forwarded.

use ringcache_engine::limits::KEY_BYTES_MAX;
use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{
    Delete, KeyHash, Lookup, Op, Outcome, ShardId, SlotSpan, Status, Write, WriteRefusal,
};

use super::dialect::Dialect;
use super::{Login, Session, SessionProgress};
use crate::command::routing::{is_forwarded_line, is_forwarded_request};
use crate::command::{binary, text};
use crate::context::pending_replies::FlashWait;
use crate::context::{CommandContext, Flow, SessionContext, WriteProgress};
use crate::fetch::FetchRequest;
use crate::forward::DISCARD;
use crate::missed::{Doubt, KeyEviction, SEEMS_STALE};
use crate::reply::binary::push_miss;
use crate::reply::meta::push_token;
use crate::reply::text::END;
use crate::reply::{ReplyTemplate, UNKNOWN, Verb};
use crate::wire::frame::{BinaryHeader, FrameStatus, HEADER_BYTES, REQUEST, push_error};

/// The state of one command that another node has forwarded.
///
/// Call [`RelayedCommand::begin`], then the method that the returned [`RelayStage`] names, until
/// the stage is [`RelayStage::Done`].
#[derive(Default)]
pub struct RelayedCommand {
    session: Session,
    /// The reply. It is empty if the client has asked for none.
    pub reply: SendBuffer,
    /// Whether the replicas may lack its change. This has no meaning for a read.
    pub is_unconfirmed: bool,
}

/// The progress of a relayed command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RelayStage {
    /// The command waits for the outcome of a write, of a fetch or of a read from flash: call
    /// [`RelayedCommand::handle_outcome`], [`RelayedCommand::handle_fetched`] or
    /// [`RelayedCommand::handle_flash`].
    Outcome,
    /// The command may write, and has not been executed: call [`RelayedCommand::handle_flash`].
    Flash,
    /// The command waits for memory: call [`RelayedCommand::resume`] in a later turn.
    LaterTurn,
    /// The reply is complete.
    Done,
}

impl RelayedCommand {
    /// Executes `command`. The client has logged in at the other node. Commands that nodes do not
    /// forward get an error. The context must have no cluster, because a forwarded command is never
    /// forwarded again.
    pub fn begin(&mut self, command: &[u8], context: &mut SessionContext<'_>) -> RelayStage {
        self.session = Session { dialect: Dialect::Relayed, ..Session::default() };
        let progress = self.session.handle_bytes(command, context, &mut self.reply);
        self.stage_after_attempt(progress, context)
    }

    /// Accepts the outcome of a write that went to `shard`.
    pub fn handle_outcome(
        &mut self,
        shard: ShardId,
        outcome: &Outcome,
        context: &mut SessionContext<'_>,
    ) -> RelayStage {
        if let Status::Refused(refusal) = outcome.status {
            self.note_refusal(refusal);
        }
        let progress = self.session.handle_outcome(shard, outcome, context, &mut self.reply);
        self.stage(progress)
    }

    /// Accepts the result of a read from the upstream.
    pub fn handle_fetched(
        &mut self,
        request: &FetchRequest,
        context: &mut SessionContext<'_>,
    ) -> RelayStage {
        let progress = self.session.handle_fetched(request, context, &mut self.reply);
        self.stage(progress)
    }

    /// Ends a wait for the flash tier. A command that has not been executed is left for
    /// [`RelayedCommand::resume`], because its slot may have moved meanwhile.
    pub fn handle_flash(&mut self, context: &mut SessionContext<'_>) -> RelayStage {
        if self.session.pending_replies.is_empty() {
            self.session.end_flash_wait(context, &mut self.reply);
            return RelayStage::LaterTurn;
        }
        let progress = self.session.handle_flash(context, &mut self.reply);
        self.stage(progress)
    }

    /// Tries again to execute the command.
    pub fn resume(&mut self, context: &mut SessionContext<'_>) -> RelayStage {
        let progress = self.session.handle_resume(context, &mut self.reply);
        self.stage_after_attempt(progress, context)
    }

    /// See [`Session::has_pending_reads`].
    pub fn has_pending_reads(&self, slots: SlotSpan) -> bool {
        self.session.has_pending_reads(slots)
    }

    /// Whether a later write to the same key may begin before this command is done.
    pub fn admits_writes(&self) -> bool {
        let Session { pending_replies, input, consumed, .. } = &self.session;
        !pending_replies.is_empty() && pending_replies.has_only_writes() && input.len() == *consumed
    }

    /// A primary with too few replicas evicts the key of a refused write, and does not wait for the
    /// remaining ones.
    fn note_refusal(&mut self, refusal: WriteRefusal) {
        self.is_unconfirmed |=
            matches!(refusal, WriteRefusal::InDoubt | WriteRefusal::TooFewReplicas);
    }

    /// Like [`Self::stage`], but also notes a refusal by this worker's own shard. Such a refusal
    /// completes the command at once, so [`Self::handle_outcome`] never sees it.
    fn stage_after_attempt(
        &mut self,
        progress: SessionProgress,
        context: &SessionContext<'_>,
    ) -> RelayStage {
        let stage = self.stage(progress);
        if stage == RelayStage::Done
            && let Some(refusal) = context.gate.as_ref().and_then(|gate| gate.refusal())
        {
            self.note_refusal(refusal);
        }
        stage
    }

    fn stage(&self, progress: SessionProgress) -> RelayStage {
        match progress {
            _ if self.session.pending_replies.flash_wait == Some(FlashWait::Write) => {
                RelayStage::Flash
            }
            _ if self.session.writes_waiting() > 0 => RelayStage::Outcome,
            SessionProgress::Hold | SessionProgress::WaitForMemory => RelayStage::LaterTurn,
            // There is no further input, so an incomplete command has no reply.
            SessionProgress::Receive | SessionProgress::Close => RelayStage::Done,
        }
    }
}

/// Executes a binary command, a [`DISCARD`] or a [`KeyEviction`] of another node. Returns `None`
/// for a line of the text protocol, which the session executes. Commands that nodes do not forward
/// are refused: a dump, for example, would need a separate connection.
pub(super) fn run<'i>(context: &mut CommandContext<'_, 'i, '_>, rest: &'i [u8]) -> Option<Flow> {
    if let Some(key) = rest.strip_prefix(DISCARD)
        && (1..=KEY_BYTES_MAX).contains(&key.len())
    {
        let is_sent = text::store::remove(context, KeyHash::of(key), key);
        return Some(if is_sent { Flow::Consumed(rest.len()) } else { Flow::Wait });
    }
    if let Some(eviction) = KeyEviction::parse(rest) {
        return Some(evict(context, eviction, rest.len()));
    }
    if rest[0] != REQUEST {
        let is_allowed = is_forwarded_line(rest);
        return if is_allowed { None } else { Some(context.reply(UNKNOWN, rest.len())) };
    }
    match BinaryHeader::read(rest) {
        Some(header) if !is_forwarded_request(header.tag.opcode) => {
            if !context.finish_reads() {
                return Some(Flow::Wait);
            }
            push_error(header.tag, FrameStatus::UnknownCommand, context.sink());
            Some(Flow::Consumed(rest.len()))
        }
        _ => Some(binary::run(context, rest, &mut Login::Done)),
    }
}

/// Evicts a key unless it has been written since. The command has a length of `bytes`.
#[cold]
fn evict(
    context: &mut CommandContext<'_, '_, '_>,
    eviction: KeyEviction<'_>,
    bytes: usize,
) -> Flow {
    let done = Flow::Consumed(bytes);
    let SessionContext { shard, reader, now, .. } = &*context.session;
    let key = eviction.key;
    let hash = KeyHash::of(key);
    let stale = eviction.newest_stale(shard.foreign_positions_max().unwrap_or_default(), *now);
    if eviction.doubt == Doubt::Conditional || context.session.is_lock(key) {
        return done;
    }
    if eviction.doubt == Doubt::Question
        && let Lookup::Hit(record) = reader.get_metadata(hash, key, *now)
    {
        let seems_stale = record.identity().0 <= stale;
        return if seems_stale { context.reply(SEEMS_STALE, bytes) } else { done };
    }
    // The shard compares the versions, because other writes of the key may still wait for it.
    let delete = match eviction.doubt {
        Doubt::Unordered => Delete { is_discard: true, ..Delete::default() },
        _ => Delete::discard_up_to(stale),
    };
    let write = Write { hash, key, op: Op::Delete(delete) };
    let template = ReplyTemplate { verb: Verb::Internal, silent: true };
    match context.send(&write, template, &[]) {
        WriteProgress::Wait => Flow::Wait,
        _ => done,
    }
}

/// The reply to a forwarded read whose key is absent.
#[cold]
pub fn miss_of(command: &[u8]) -> Vec<u8> {
    let mut output = SendBuffer::default();
    if let Some(header) = BinaryHeader::read(command).filter(|_| command[0] == REQUEST) {
        push_miss(&command[HEADER_BYTES..], header.tag, &mut output);
        return output.bytes;
    }
    let mut tokens = command.trim_ascii_end().split(|it| *it == b' ').filter(|it| !it.is_empty());
    let (verb, key) = (tokens.next().unwrap_or_default(), tokens.next().unwrap_or_default());
    let has_flag = |letter: u8| tokens.clone().any(|flag| flag[0] == letter);
    match verb {
        b"get" | b"gets" => return END.to_vec(),
        b"mg" if has_flag(b'q') => return Vec::new(),
        _ => output.push(b"EN"),
    }
    for flag in tokens.clone().filter(|_| verb == b"mg") {
        match flag[0] {
            b'O' => push_token(flag, &mut output),
            b'k' => {
                push_token(&[b"k", key].concat(), &mut output);
                output.push(if has_flag(b'b') { b" b" } else { b"" });
            }
            _ => {}
        }
    }
    output.push(b"\r\n");
    output.bytes
}

#[cfg(test)]
mod tests {
    use super::miss_of;

    #[test]
    fn a_miss_has_the_form_of_its_command() {
        let text = |command: &str| String::from_utf8(miss_of(command.as_bytes())).unwrap();
        let commands = ["gets k\r\n", "mg k q k\r\n", "mg aw==  k b v O1\r\n", "me k b\r\n"];
        assert_eq!(commands.map(text), ["END\r\n", "", "EN kaw== b O1\r\n", "EN\r\n"]);
        let get_key = [&[0x80, 0x0c, 0, 1, 0, 0, 0, 0, 0, 0, 0, 1][..], &[7; 4], &[0; 8], b"k"];
        let miss = [&[0x81, 0x0c, 0, 1, 0, 0, 0, 1, 0, 0, 0, 1][..], &[7; 4], &[0; 8], b"k"];
        assert_eq!(miss_of(&get_key.concat()), miss.concat());
    }
}
