//! The meta get command: `mg <key> <flag>*`.
//!
//! Without `T` and `N`, the command is a read and joins the current batch. `T` is a touch by the
//! worker that owns the key, followed by a read. `N` is a read, after which the owner creates an
//! empty record if the key is missing (vivify). `Lwait` delays the read of a lock until it is free.

use ringcache_engine::limits::KEY_BYTES_MAX;
use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Expiry, KeyHash, Lookup, Miss, Op, Outcome, Status, UnreadRecord, Write};

use crate::context::fetching::FetchProgress;
use crate::context::read_batch::ReadReply;
use crate::context::{CommandContext, Flow};
use crate::lock::{LockRefusal, asks_to_wait};
use crate::reply::meta::{
    PlainGet, ShownRecord, encode_plain_get, push_miss, push_record, push_shown,
};
use crate::reply::{BAD_FORMAT, KeyPlace, ReadContext, ReplyTemplate, TouchSyntax, Verb};
use crate::wire::exptime::expiry;
use crate::wire::flags::{Flags, Key};
use crate::wire::line::{CommandLine, Tokens};

/// Parses and executes the command.
pub fn get<'i>(context: &mut CommandContext<'_, 'i, '_>, command: CommandLine<'i>) -> Flow {
    let mut tokens = Tokens::of(command.args);
    let Some(key_token) = tokens.next() else {
        return context.reply(BAD_FORMAT, command.line_bytes);
    };
    let mut key_buffer = [0; KEY_BYTES_MAX];
    let (key, flags) = match Flags::parse(key_token, tokens.rest(), 2, &mut key_buffer) {
        Ok(parsed) => parsed,
        Err(line) => return context.reply(line, command.line_bytes),
    };
    let waits = || context.session.is_lock(key.bytes) && asks_to_wait(flags.text());
    if !flags.has_any(b"bLNT") || !flags.has_any(b"bNT") && !waits() {
        let reply = ReadReply::Meta(PlainGet::of(&flags, context.read_context()));
        let is_added = context.batch_read(key_token, context.input_at, reply);
        return if is_added { Flow::Consumed(command.line_bytes) } else { Flow::Wait };
    }
    let hash = KeyHash::of(key.bytes);
    if context.is_served_elsewhere(hash) {
        let is_read = flags.touch.is_none() && flags.vivify.is_none();
        let verb = Verb::Forwarded { is_read, has_value: true, place: KeyPlace::Alone };
        // With `q` a failure is a miss, unless the client would then not learn who has won.
        let template = ReplyTemplate { verb, silent: flags.has(b'q') && flags.vivify.is_none() };
        let is_sent = context.forward(
            (hash, key.bytes),
            &[&command.input[..command.line_bytes]],
            template,
            &[],
        );
        return if is_sent { Flow::Consumed(command.line_bytes) } else { Flow::Wait };
    }
    if !context.finish_reads() {
        return Flow::Wait;
    }
    let is_lock = context.session.is_lock(key.bytes);
    let is_past = |exptime| expiry(exptime, context.session.now).is_past(context.session.now);
    if is_lock && (flags.has(b'N') || flags.touch.is_some_and(is_past)) {
        return context.reply(
            context.session.refuse_lock_write(LockRefusal::NoLockCommand).line(),
            command.line_bytes,
        );
    }
    if is_lock && !flags.has(b'T') && asks_to_wait(flags.text()) && context.may_wait_for_lock() {
        let is_queued = context.wait_for_lock(hash, key.bytes, command.args);
        return if is_queued { Flow::Consumed(command.line_bytes) } else { Flow::Wait };
    }
    get_with_write(context, command, &key, &flags)
}

/// Encodes the reply to an `mg` that only reads and that waited for a write. `text` is its key and
/// flags.
pub fn encode_deferred_read(
    text: &[u8],
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) -> Result<(), UnreadRecord> {
    let mut key_buffer = [0; KEY_BYTES_MAX];
    let (key, flags) = Flags::parse_again(text, &mut key_buffer);
    let (plain, hash) = (PlainGet::of(&flags, read_context), KeyHash::of(key.bytes));
    let found = read_context.read(hash, key.bytes, Some(&plain))?;
    read_context.report_meta_read(hash, key.bytes, &found, &plain);
    encode_plain_get(found, &plain, &key, read_context, output);
    Ok(())
}

/// Encodes the reply to an `mg` whose write another worker has executed. `text` is the line after
/// the verb.
pub fn encode_deferred_reply(
    text: &[u8],
    outcome: &Outcome,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) -> Result<(), UnreadRecord> {
    let mut key_buffer = [0; KEY_BYTES_MAX];
    let (key, flags) = Flags::parse_again(text, &mut key_buffer);
    let found = read_after_write(&key, &flags, outcome, read_context)?;
    encode_after_write(&key, &flags, (outcome, found), read_context, output);
    Ok(())
}

/// Executes an `mg` with a binary key, or one that may write.
fn get_with_write(
    context: &mut CommandContext<'_, '_, '_>,
    command: CommandLine<'_>,
    key: &Key<'_>,
    flags: &Flags<'_>,
) -> Flow {
    let hash = KeyHash::of(key.bytes);
    let read_context = context.read_context();
    if flags.has(b'v') && context.has_to_wait(hash, key.bytes) || context.await_turn() {
        return Flow::Wait;
    }
    let touch = flags.touch.map(|exptime| expiry(exptime, read_context.now));
    if let (Some(touch), None, false) = (touch, flags.vivify, key.is_binary)
        && !context.session.is_lock(key.bytes)
    {
        match context.fetch_and_touch(key.bytes, touch, Verb::MetaGet, command.args) {
            FetchProgress::Unneeded => {}
            FetchProgress::Pending => return Flow::Consumed(command.line_bytes),
            FetchProgress::Wait => return Flow::Wait,
        }
    }
    let op = match (touch, flags.vivify) {
        (Some(touch), None) if !touch.is_past(read_context.now) => {
            Op::Touch { expiry: touch, fetches: false }
        }
        _ => {
            let plain = PlainGet::of(flags, read_context);
            let read =
                context.may_read(hash).then(|| context.read_or_wait(hash, key.bytes, Some(&plain)));
            let Some(found) = read.flatten() else { return Flow::Wait };
            match (found, touch, flags.vivify) {
                // After a miss, replicas may still have the record.
                (found @ Lookup::Hit(_), Some(touch), _) | (found, Some(touch), None)
                    if touch.is_past(read_context.now) =>
                {
                    return touch_into_past(context, command, found, touch, key, flags);
                }
                (Lookup::Hit(_), Some(expiry), _) | (_, Some(expiry), None) => {
                    Op::Touch { expiry, fetches: false }
                }
                (Lookup::Miss(_), touch, Some(exptime)) => {
                    let vivify = expiry(exptime, read_context.now);
                    // The later of T and N on the line sets the expiry.
                    let last = touch.filter(|_| flags.is_before(b'N', b'T'));
                    Op::Vivify {
                        expiry: last.unwrap_or(vivify),
                        explicit_cas: read_context.settable_cas(flags.explicit_cas),
                    }
                }
                (found, None, _) => {
                    read_context.report_meta_read(hash, key.bytes, &found, &plain);
                    encode_plain_get(found, &plain, key, read_context, context.sink());
                    return Flow::Consumed(command.line_bytes);
                }
            }
        }
    };
    let write = Write { hash, key: key.bytes, op };
    let template = ReplyTemplate { verb: Verb::MetaGet, silent: false };
    context.execute(&write, template, command.args, command.line_bytes, |outcome, output| {
        // The write has left the record in the memory of this worker's shard.
        let found = read_after_write(key, flags, outcome, read_context)
            .unwrap_or_else(|_| read_context.reader.get(hash, key.bytes, read_context.now));
        encode_after_write(key, flags, (outcome, found), read_context, output)
    })
}

/// Executes a touch with an expiry in the past. It removes the record, but the reply must contain
/// it, so the caller has already read it.
fn touch_into_past(
    context: &mut CommandContext<'_, '_, '_>,
    command: CommandLine<'_>,
    found: Lookup<'_>,
    touch: Expiry,
    key: &Key<'_>,
    flags: &Flags<'_>,
) -> Flow {
    let (hash, read_context) = (KeyHash::of(key.bytes), context.read_context());
    let write = Write { hash, key: key.bytes, op: Op::Touch { expiry: touch, fetches: false } };
    let is_sent = match found {
        Lookup::Hit(record) => {
            let (plain, expiries) = (PlainGet::of(flags, read_context), [record.expiry(), touch]);
            context.expire(&write, TouchSyntax::Meta, &[], |output| {
                read_context.report_read(hash, key.bytes, &found);
                count_hit(flags, read_context);
                push_record(&record, &plain, key, expiries, read_context, output);
            })
        }
        Lookup::Miss(_) => context.expire(&write, TouchSyntax::Meta, &[], |output| {
            read_context.sample(hash, key.bytes, &found);
            encode_missed_touch(key, flags, read_context, output);
        }),
    };
    if is_sent { Flow::Consumed(command.line_bytes) } else { Flow::Wait }
}

/// Reads the record after the key's owner has executed a touch or a vivify.
fn read_after_write<'r>(
    key: &Key<'_>,
    flags: &Flags<'_>,
    outcome: &Outcome,
    read_context: ReadContext<'r>,
) -> Result<Lookup<'r>, UnreadRecord> {
    let (plain, hash) = (PlainGet::of(flags, read_context), KeyHash::of(key.bytes));
    match outcome.status {
        Status::Touched | Status::Exists | Status::Created => {
            read_context.read(hash, key.bytes, Some(&plain))
        }
        // Removed since it was read, or no memory to create it.
        _ => Ok(Lookup::Miss(Miss::Absent)),
    }
}

/// Encodes the reply after a touch or a vivify, with the result of [`read_after_write`].
fn encode_after_write(
    key: &Key<'_>,
    flags: &Flags<'_>,
    (outcome, found): (&Outcome, Lookup<'_>),
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    let (plain, hash) = (PlainGet::of(flags, read_context), KeyHash::of(key.bytes));
    if outcome.status == Status::Created {
        count_hit(flags, read_context);
        let at = |exptime: Option<i64>| exptime.map(|exptime| expiry(exptime, read_context.now));
        let shown = ShownRecord {
            record: None,
            expiry_before: Expiry::NEVER,
            expiry_touched: at(flags.touch).unwrap_or(outcome.expiry),
            expiry_created: at(flags.vivify),
            cas: read_context.visible_cas(outcome.cas),
        };
        push_shown(&shown, &plain, key, read_context, output);
        // The reply counts as a fetch of the new record, unless a later write has already replaced
        // it.
        read_context.sample(hash, key.bytes, &found);
        if let Lookup::Hit(record) = found
            && !plain.keeps_access
            && record.cas() == outcome.cas
        {
            record.mark_access(read_context.now.seconds);
        }
        return;
    }
    read_context.sample(hash, key.bytes, &found);
    match found {
        Lookup::Hit(record) => {
            count_hit(flags, read_context);
            let is_touched = outcome.status == Status::Touched;
            let expiry_before = if is_touched { outcome.expiry_before } else { record.expiry() };
            push_record(
                &record,
                &plain,
                key,
                [expiry_before, record.expiry()],
                read_context,
                output,
            );
        }
        Lookup::Miss(_) if flags.touch.is_some() => {
            encode_missed_touch(key, flags, read_context, output)
        }
        miss => encode_plain_get(miss, &plain, key, read_context, output),
    }
}

fn encode_missed_touch(
    key: &Key<'_>,
    flags: &Flags<'_>,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    read_context.counters.cmd_touch.add(1);
    read_context.counters.touch_misses.add(1);
    push_miss(&PlainGet::of(flags, read_context), key, output);
}

fn count_hit(flags: &Flags<'_>, read_context: ReadContext<'_>) {
    if flags.touch.is_some() {
        read_context.counters.cmd_touch.add(1);
        read_context.counters.touch_hits.add(1);
    } else {
        read_context.counters.cmd_get.add(1);
        read_context.counters.get_hits.add(1);
    }
}
