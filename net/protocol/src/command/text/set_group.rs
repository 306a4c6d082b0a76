//! Executes consecutive [plain sets](PlainSet). Each is parsed and hashed only once, for its
//! prefetch, its routing and its write.

use arrayvec::ArrayVec;
use ringcache_engine::{KeyHash, Op, Reader, Store, Write};

use super::store::send_store;
use crate::command::routing;
use crate::context::{CommandContext, Flow};
use crate::reply::{ReplyTemplate, Verb};
use crate::wire::exptime::expiry;
use crate::wire::plain_set::PlainSet;

/// Executes the plain sets at the start of `input`, and advances `context.input_at` past those that
/// are done. The result refers to the input after them. `None`: there is none, and nothing has
/// happened. The batch of reads must be empty.
#[inline(never)]
pub fn run(context: &mut CommandContext<'_, '_, '_>, input: &[u8]) -> Option<Flow> {
    let options = &context.session.shared.options;
    // With a limit of requests, the session must count each one.
    if context.is_datagram || options.requests_limit != u32::MAX || context.uploaded().is_some() {
        return None;
    }
    let mut group = ArrayVec::<_, { Reader::PREFETCH_KEYS_MAX }>::new();
    let mut rest = input;
    while !group.is_full()
        && let Some(set) = PlainSet::parse(rest)
        && options.fits(set.key, set.flags, set.value.len())
    {
        group.push((set, KeyHash::of(set.key)));
        rest = &rest[set.bytes()..];
    }
    match group.len() {
        0 => return None,
        // A single cache miss has nothing to overlap with.
        1 => {}
        _ => context.session.reader.prefetch_keys(group.iter().map(|(_, hash)| *hash)),
    }
    let start = context.input_at;
    for (set, hash) in &group {
        match execute(context, set, *hash, &input[context.input_at - start..]) {
            Flow::Consumed(bytes) if !context.is_full() => context.input_at += bytes,
            flow => return Some(flow),
        }
    }
    Some(Flow::Consumed(0))
}

#[inline(always)]
fn execute(
    context: &mut CommandContext<'_, '_, '_>,
    set: &PlainSet<'_>,
    hash: KeyHash,
    input: &[u8],
) -> Flow {
    if context.is_served_elsewhere(hash) {
        return routing::forward_set(context, set, hash, input);
    }
    let store = Store::set(set.value, set.flags, expiry(set.exptime.into(), context.session.now));
    let write = Write { hash, key: set.key, op: Op::Store(store) };
    send_store(
        context,
        &write,
        ReplyTemplate { verb: Verb::Store, silent: set.silent },
        set.bytes(),
    )
}
