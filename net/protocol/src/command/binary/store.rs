//! `set`, `add`, `replace`, `append`, `prepend` and their quiet forms.
//!
//! ```text
//! request   extras: client flags, 4 bytes · exptime, 4 bytes · key · value
//!           (append and prepend have no extras)
//! response  no body; the header has the new CAS unique
//! ```

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Expiry, KeyHash, Op, Outcome, Status, Store, StoreMode, Write};

use super::BinaryRequest;
use crate::command::text::store::remove;
use crate::context::{CommandContext, Flow, WriteProgress};
use crate::reply::{ReadContext, ReplyTemplate, Verb};
use crate::wire::exptime::expiry;
use crate::wire::frame::{FrameStatus, Opcode, RequestTag, Response, push_error, push_error_text};

/// Length of the client flags and the exptime.
pub const EXTRAS_BYTES: usize = 8;

const NO_MEMORY: &[u8] = b"Out of memory allocating item";

/// Executes `set`, `add` or `replace`. With a CAS unique in the header, all three do the same: they
/// store if it matches.
#[inline]
pub fn store(context: &mut CommandContext<'_, '_, '_>, request: &BinaryRequest<'_>) -> Flow {
    let [f0, f1, f2, f3, e0, e1, e2, e3]: [u8; EXTRAS_BYTES] =
        request.extras.try_into().expect("the length of the extras was checked");
    let flags = u32::from_be_bytes([f0, f1, f2, f3]);
    let expiry = expiry(i64::from(u32::from_be_bytes([e0, e1, e2, e3])), context.session.now);
    let compares = request.cas != 0 && context.session.shared.options.cas;
    let mode = match request.tag.opcode {
        Opcode::Add if !compares => StoreMode::Add,
        Opcode::Replace if !compares => StoreMode::Replace,
        _ => StoreMode::Set,
    };
    let store = Store { mode, ..Store::set(&[], flags, expiry) };
    let mut request = *request;
    request.tag.compares = compares;
    store_value(context, &request, store)
}

/// Executes `append` or `prepend`, which keep flags and expiry.
pub fn concatenate(context: &mut CommandContext<'_, '_, '_>, request: &BinaryRequest<'_>) -> Flow {
    let mode =
        if request.tag.opcode == Opcode::Append { StoreMode::Append } else { StoreMode::Prepend };
    store_value(context, request, Store { mode, ..Store::set(&[], 0, Expiry::NEVER) })
}

/// Sends the store to its shard once the value is complete.
#[inline]
fn store_value(
    context: &mut CommandContext<'_, '_, '_>,
    request: &BinaryRequest<'_>,
    store: Store<'_>,
) -> Flow {
    let hash = KeyHash::of(request.key);
    if !context.session.shared.options.fits(request.key, store.flags, request.value_bytes) {
        // Remove the old value, so that clients cannot mistake it for the refused one.
        if request.tag.opcode == Opcode::Set && !remove(context, hash, request.key) {
            return Flow::Wait;
        }
        context.report_refused(request.key, store, request.value_bytes, Status::TooLarge);
        return request.refuse(context, FrameStatus::TooLarge);
    }
    let uploaded = context.uploaded();
    let (value, request_bytes) = match uploaded {
        Some(record) => (record.value(), request.head_bytes),
        None => match request.value() {
            Some(value) => (value, request.bytes()),
            None => return receive(context, request, hash, &store),
        },
    };
    let read_context = context.read_context();
    // Without CAS uniques, memcached stores without a comparison.
    let compare = (request.cas != 0 && read_context.cas).then_some(request.cas);
    let write = Write {
        hash,
        key: request.key,
        op: Op::Store(Store { value, incoming: uploaded, compare, ..store }),
    };
    match context.send(
        &write,
        ReplyTemplate { verb: Verb::Binary, silent: false },
        &request.tag.to_bytes(),
    ) {
        WriteProgress::Wait => return Flow::Wait,
        WriteProgress::Pending => {}
        WriteProgress::Done(outcome) => {
            encode_reply(request.tag, &outcome, read_context, context.sink())
        }
    }
    read_context.counters.cmd_set.add(1);
    Flow::Consumed(request_bytes)
}

/// Receives the rest of the value, or refuses the store if there is no memory.
#[cold]
fn receive(
    context: &mut CommandContext<'_, '_, '_>,
    request: &BinaryRequest<'_>,
    hash: KeyHash,
    store: &Store<'_>,
) -> Flow {
    let write = Write { hash, key: request.key, op: Op::Store(*store) };
    if let Some(flow) = context.receive_value(
        &write,
        store,
        request.value_bytes,
        request.head_bytes,
        request.bytes(),
    ) {
        return flow;
    }
    if request.tag.opcode == Opcode::Set && !remove(context, hash, request.key) {
        return Flow::Wait;
    }
    context.report_refused(request.key, *store, request.value_bytes, Status::NoMemory);
    push_error_text(request.tag, FrameStatus::NoMemory, NO_MEMORY, context.sink());
    Flow::Swallow { consumed: request.head_bytes, bytes: request.value_bytes as u64 }
}

/// Updates the counters and encodes the reply.
#[inline]
pub fn encode_reply(
    tag: RequestTag,
    outcome: &Outcome,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    if tag.compares {
        read_context.counters.count_compare(outcome.status);
    }
    let status = match (outcome.status, tag.opcode) {
        (Status::Stored | Status::Created, _) => FrameStatus::Success,
        (Status::Exists, _) => FrameStatus::Exists,
        (Status::NotFound, _) if tag.compares => FrameStatus::NotFound,
        (Status::NoMemory, _) => {
            return push_error_text(tag, FrameStatus::NoMemory, NO_MEMORY, output);
        }
        (Status::TooLarge, Opcode::Set | Opcode::Add | Opcode::Replace) => FrameStatus::TooLarge,
        (_, Opcode::Add) => FrameStatus::Exists,
        (_, Opcode::Replace) => FrameStatus::NotFound,
        _ => FrameStatus::NotStored,
    };
    match status {
        FrameStatus::Success if tag.quiet => {}
        FrameStatus::Success => {
            Response { cas: read_context.visible_cas(outcome.cas), ..Response::SUCCESS }
                .push(tag, output);
        }
        error => push_error(tag, error, output),
    }
}
