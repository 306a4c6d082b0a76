//! The commands of memcached's three protocols. Each file parses and executes one group of
//! commands.
//!
//! A command is a function that parses its arguments and returns a [`Flow`]. It reads and writes
//! through a [`CommandContext`].

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Status, StoreMode, UnreadRecord};

use crate::context::pending_replies::ReadyReply;
use crate::context::{CommandContext, Flow};
use crate::observe::events::CloseReason;
use crate::reply::{FORBIDDEN, OK, ReadContext, UNKNOWN, Verb, refused};
use crate::wire::line::{self, CommandLine, Tokens, is_noreply};

pub mod binary;
pub mod meta;
pub mod routing;
pub mod stats;
pub mod text;

/// Executes the command of the text protocol in `line`. The line is at the start of `input`, and
/// `line_bytes` is its length including the line end.
#[inline]
pub fn run_line<'i>(
    context: &mut CommandContext<'_, 'i, '_>,
    line: &'i [u8],
    input: &'i [u8],
    line_bytes: usize,
) -> Flow {
    let mut tokens = Tokens::of(line);
    let verb = tokens.next().unwrap_or_default();
    let command = CommandLine { args: tokens.rest(), input, line_bytes };
    match verb {
        b"get" => return text::get::get(context, command, false),
        b"gets" => return text::get::get(context, command, true),
        b"mg" => return meta::get::get(context, command),
        _ => {}
    }
    // Any other command may change data or write a reply, so the earlier reads must finish first.
    if !context.finish_reads() {
        return Flow::Wait;
    }
    if verb == b"set"
        && let Some(flow) = text::set_group::run(context, input)
    {
        return flow;
    }
    if context.session.cluster.is_some()
        && let Some(flow) = routing::forward_line(context, verb, command)
    {
        return flow;
    }
    context.prefetch_writes(input);
    match verb {
        b"set" => text::store::store(context, command, StoreMode::Set),
        b"add" => text::store::store(context, command, StoreMode::Add),
        b"replace" => text::store::store(context, command, StoreMode::Replace),
        b"append" => text::store::store(context, command, StoreMode::Append),
        b"prepend" => text::store::store(context, command, StoreMode::Prepend),
        b"cas" => text::store::compare_and_store(context, command),
        b"ms" => meta::set::set(context, command),
        b"md" => meta::delete::delete(context, command),
        b"ma" => meta::arithmetic::arithmetic(context, command),
        b"mn" => context.reply(meta::NOOP_REPLY, line_bytes),
        b"me" => meta::debug::debug(context, command),
        b"gat" => text::get::get_and_touch(context, command, false),
        b"gats" => text::get::get_and_touch(context, command, true),
        b"delete" => text::delete::delete(context, command),
        b"incr" => text::arithmetic::arithmetic(context, command, false),
        b"decr" => text::arithmetic::arithmetic(context, command, true),
        b"touch" => text::touch::touch(context, command),
        _ => run_admin_line(context, line, verb, command),
    }
}

/// Executes a command that concerns the node or the connection, or refuses an unknown one.
fn run_admin_line<'i>(
    context: &mut CommandContext<'_, 'i, '_>,
    line: &[u8],
    verb: &[u8],
    command: CommandLine<'i>,
) -> Flow {
    let line_bytes = command.line_bytes;
    match verb {
        b"version" => text::admin::version(context, command),
        b"config" if context.session.cluster.is_some() => text::admin::config(context, command),
        b"quit" => Flow::Close(CloseReason::Normal),
        b"stats" => text::admin::stats(context, command),
        b"flush_all" => text::admin::flush_all(context, command),
        b"verbosity" | b"cache_memlimit" | b"refresh_certs" | b"debugtime" | b"slabs" | b"lru"
        | b"lru_crawler" | b"extstore"
            if !context.session.shared.options.admin_enabled =>
        {
            context.reply_unless(is_noreply(command.args), FORBIDDEN, line_bytes)
        }
        b"verbosity" => text::admin::verbosity(context, command),
        b"cache_memlimit" => text::admin::cache_memlimit(context, command),
        b"shutdown" => text::admin::shutdown(context, command),
        b"refresh_certs" => text::admin::refresh_certs(context, command),
        b"debugtime" => text::admin::debugtime(context, command),
        b"slabs" => text::tuning::slabs(context, command),
        b"lru" => text::tuning::lru(context, command),
        b"extstore" => text::tuning::extstore(context, command),
        b"lru_crawler" => text::crawler::lru_crawler(context, command),
        b"watch" => text::watch::watch(context, command),
        _ if line::is_http(command.args) => Flow::Close(CloseReason::Error),
        _ => context.reply_unless(is_noreply(line), UNKNOWN, line_bytes),
    }
}

/// Encodes the reply to a command that had to wait. `command` is its stored text; see [`Verb`].
///
/// Errors: the reply needs this record from flash. Nothing was encoded or counted.
pub fn encode_deferred_reply(
    ready: &ReadyReply,
    command: &[u8],
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) -> Result<(), UnreadRecord> {
    let (outcome, silent, counters) =
        (&ready.outcome, ready.template.silent, read_context.counters);
    if let Status::Refused(_) = outcome.status {
        refused::encode_reply(outcome, ready.template, command, output);
        return Ok(());
    }
    match ready.template.verb {
        Verb::Store | Verb::Concatenate | Verb::CompareAndStore => {
            text::store::encode_reply(outcome, ready.template.verb, silent, counters, output);
        }
        Verb::Delete => text::delete::encode_reply(outcome, silent, counters, output),
        Verb::Touch => text::touch::encode_reply(outcome, silent, counters, output),
        Verb::Increment => text::arithmetic::encode_reply(outcome, false, silent, counters, output),
        Verb::Decrement => text::arithmetic::encode_reply(outcome, true, silent, counters, output),
        Verb::Flush if !silent => output.push(OK),
        Verb::Flush | Verb::Internal | Verb::Expire(_) | Verb::EndOfKeys => {}
        Verb::Get { cas, last } => {
            text::get::encode_deferred_read(command, cas, last, read_context, output)?
        }
        Verb::MetaRead => meta::get::encode_deferred_read(command, read_context, output)?,
        Verb::GetAndTouch { cas } => {
            text::get::encode_deferred_touch(command, outcome, cas, read_context, output)?
        }
        Verb::MetaGet => meta::get::encode_deferred_reply(command, outcome, read_context, output)?,
        Verb::MetaSet => meta::set::encode_deferred_reply(command, outcome, read_context, output),
        Verb::MetaDelete => {
            meta::delete::encode_deferred_reply(command, outcome, read_context, output)
        }
        Verb::MetaArithmetic => {
            meta::arithmetic::encode_deferred_reply(command, outcome, read_context, output)
        }
        Verb::Binary => binary::encode_deferred_reply(command, outcome, read_context, output),
        Verb::BinaryGetAndTouch => {
            binary::touch::encode_deferred_reply(command, outcome, read_context, output)?
        }
        Verb::BinaryGet => binary::get::encode_deferred_read(command, read_context, output)?,
        Verb::Forwarded { .. } => output.push(command),
    }
    Ok(())
}
