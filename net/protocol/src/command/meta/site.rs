//! `ms` and `md` with the flag `V`: the writes of another site (docs/reference/protocol.md).
//!
//! The usual parser rejects this flag, so other commands pay nothing for it.

use ringcache_engine::limits::{KEY_BYTES_MAX, SITE_AHEAD_MILLIS_MAX};
use ringcache_engine::{Delete, KeyHash, Op, SiteOrigin, Status, Store, Version, Write};

use crate::command::text::store::{self, DataBlock, IncompleteStore};
use crate::context::{CommandContext, Flow, WriteProgress};
use crate::lock::LockRefusal;
use crate::reply::{BAD_DATA, BAD_FORMAT, ReplyTemplate, Verb};
use crate::wire::exptime::expiry;
use crate::wire::flags::{Flags, Key};
use crate::wire::line::{CommandLine, Tokens};
use crate::wire::number::parse_u64;

const BAD_VERSION: &[u8] = b"CLIENT_ERROR V needs the version of a site\r\n";
const BAD_FLAG: &[u8] = b"CLIENT_ERROR this flag does not work with V\r\n";
const AHEAD: &[u8] = b"CLIENT_ERROR the version is more than an hour ahead of this clock\r\n";
/// More than a key and all flags that work with `V`.
const ARGUMENT_BYTES_MAX: usize = 512;

/// The arguments of a command without its `V`.
struct Arguments {
    bytes: [u8; ARGUMENT_BYTES_MAX],
    len: usize,
    version: Option<Version>,
}

impl Arguments {
    /// `None` unless this node has a site, and the flags after `before` tokens include `V`.
    fn of(context: &CommandContext<'_, '_, '_>, text: &[u8], before: usize) -> Option<Self> {
        context.session.shard.site()?;
        let at = before + Tokens::of(text).skip(before).position(|token| token[0] == b'V')?;
        let mut arguments = Self { bytes: [b' '; ARGUMENT_BYTES_MAX], len: 0, version: None };
        for (index, token) in Tokens::of(text).enumerate() {
            if index == at {
                arguments.version = parse_u64(&token[1..]).map(Version);
            } else {
                let place = arguments.bytes.get_mut(arguments.len..=arguments.len + token.len())?;
                place[..token.len()].copy_from_slice(token);
                arguments.len += place.len();
            }
        }
        Some(arguments)
    }

    fn text(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    /// The error is the reply.
    fn parse<'a>(
        &'a self,
        context: &CommandContext<'_, '_, '_>,
        before: usize,
        key_buffer: &'a mut [u8; KEY_BYTES_MAX],
    ) -> Result<(Key<'a>, Flags<'a>, SiteOrigin), &'static [u8]> {
        let mut tokens = Tokens::of(self.text());
        let key = tokens.next().ok_or(BAD_FORMAT)?;
        tokens.by_ref().take(before - 1).for_each(drop);
        let (key, flags) = Flags::parse(key, tokens.rest(), before + 1, key_buffer)?;
        let version = self.version.filter(|it| it.node() != 0).ok_or(BAD_VERSION)?;
        if version.unix_millis() > context.session.now.unix_millis + SITE_AHEAD_MILLIS_MAX {
            return Err(AHEAD);
        }
        if context.session.is_lock(key.bytes) {
            return Err(context.session.refuse_lock_write(LockRefusal::NoLockCommand).line());
        }
        let origin = SiteOrigin { version, is_first_copy: flags.mode == Some(b'C') };
        Ok((key, flags, origin))
    }
}

/// Executes an `ms` with a value of `bytes` if it has `V`. Otherwise replies with `error`.
#[inline(never)]
pub fn set(
    context: &mut CommandContext<'_, '_, '_>,
    command: CommandLine<'_>,
    bytes: usize,
    error: &[u8],
) -> Flow {
    let Some(arguments) = Arguments::of(context, command.args, 2) else {
        return context.refuse_data(false, error, command.line_bytes, bytes);
    };
    let mut key_buffer = [0; KEY_BYTES_MAX];
    let parsed = arguments.parse(context, 2, &mut key_buffer).and_then(|(key, flags, origin)| {
        let has_other_mode = flags.mode.is_some() && !origin.is_first_copy;
        match (origin.is_unordered(), flags.has_any(b"CEIN") || has_other_mode) {
            (true, _) => Err(BAD_VERSION),
            (false, true) => Err(BAD_FLAG),
            (false, false) => Ok((key.bytes, flags, origin)),
        }
    });
    let (key, flags, origin) = match parsed {
        Ok(parsed) => parsed,
        Err(line) => return context.refuse_data(false, line, command.line_bytes, bytes),
    };
    let (hash, expiry) = (KeyHash::of(key), expiry(flags.touch.unwrap_or(0), context.session.now));
    let store = Store::set(&[], flags.client_flags, expiry);
    // The usual removal has a version of this site, so it would delete the value at its origin.
    let unstored =
        |status| IncompleteStore { hash, key, store, removes_old_value: false, bytes, status };
    if !context.session.shared.options.fits(key, flags.client_flags, bytes) {
        return store::refuse(context, &unstored(Status::TooLarge), false, command.line_bytes);
    }
    let (value, command_bytes) = match DataBlock::of(command, bytes, context.uploaded()) {
        DataBlock::Complete(value, command_bytes) => (value, command_bytes),
        DataBlock::Incomplete => {
            return store::receive(context, &unstored(Status::NoMemory), false, command.line_bytes);
        }
        DataBlock::BadTerminator(command_bytes) => return context.reply(BAD_DATA, command_bytes),
    };
    // An uploaded value is copied, because its record lacks the room for a stamp.
    let write = Write { hash, key, op: Op::Store(Store { value, ..store }) };
    if !execute(context, &write, origin, Verb::MetaSet, arguments.text()) {
        return Flow::Wait;
    }
    context.session.counters.cmd_set.add(1);
    Flow::Consumed(command_bytes)
}

/// Executes an `md` if it has `V`. Otherwise replies with `error`.
#[inline(never)]
pub fn delete(
    context: &mut CommandContext<'_, '_, '_>,
    command: CommandLine<'_>,
    error: &[u8],
) -> Flow {
    let Some(arguments) = Arguments::of(context, command.args, 1) else {
        return context.reply(error, command.line_bytes);
    };
    let mut key_buffer = [0; KEY_BYTES_MAX];
    let (key, flags, origin) = match arguments.parse(context, 1, &mut key_buffer) {
        Ok(parsed) => parsed,
        Err(line) => return context.reply(line, command.line_bytes),
    };
    if flags.has_any(b"CFMTx") || flags.has(if origin.is_unordered() { b'I' } else { b'E' }) {
        return context.reply(BAD_FLAG, command.line_bytes);
    }
    let (invalidate, explicit_cas) = (flags.has(b'I'), flags.explicit_cas);
    let op = Op::Delete(Delete { invalidate, explicit_cas, ..Delete::default() });
    let write = Write { hash: KeyHash::of(key.bytes), key: key.bytes, op };
    match execute(context, &write, origin, Verb::MetaDelete, arguments.text()) {
        true => Flow::Consumed(command.line_bytes),
        false => Flow::Wait,
    }
}

/// Returns false if the command has to wait.
fn execute(
    context: &mut CommandContext<'_, '_, '_>,
    write: &Write<'_>,
    origin: SiteOrigin,
    verb: Verb,
    text: &[u8],
) -> bool {
    let read_context = context.read_context();
    match context.send_from_site(write, origin, ReplyTemplate { verb, silent: false }, text) {
        WriteProgress::Wait => return false,
        WriteProgress::Pending => {}
        WriteProgress::Done(outcome) if verb == Verb::MetaSet => {
            super::set::encode_deferred_reply(text, &outcome, read_context, context.sink());
        }
        WriteProgress::Done(outcome) => {
            super::delete::encode_deferred_reply(text, &outcome, read_context, context.sink());
        }
    }
    true
}
