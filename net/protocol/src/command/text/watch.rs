//! `watch [<stream>*]`: the connection becomes a stream of events until the client closes it.

use crate::context::stream::Stream;
use crate::context::{CommandContext, Flow};
use crate::observe::Streams;
use crate::reply::{OK, UNKNOWN};
use crate::wire::line::{CommandLine, Tokens};

const FORBIDDEN: &[u8] = b"CLIENT_ERROR watch commands not allowed\r\n";
const TOO_MANY: &[u8] = b"WATCHER_TOO_MANY log watcher limit reached\r\n";

/// Parses and executes the command.
pub fn watch(context: &mut CommandContext<'_, '_, '_>, command: CommandLine<'_>) -> Flow {
    if !context.session.shared.options.watch_enabled || context.is_datagram {
        return context.reply(FORBIDDEN, command.line_bytes);
    }
    if !context.may_take_over() {
        return Flow::Wait;
    }
    let Some(streams) = streams(command.args) else {
        return context.reply(UNKNOWN, command.line_bytes);
    };
    match context.session.shared.observers.watch(streams) {
        Err(_) => context.reply(TOO_MANY, command.line_bytes),
        Ok(watch) => {
            context.output.push(OK);
            context.take_over(Stream::Watch(watch), command.line_bytes)
        }
    }
}

fn streams(words: &[u8]) -> Option<Streams> {
    if Tokens::of(words).next().is_none() {
        return Some(Streams::FETCHERS);
    }
    Tokens::of(words).try_fold(Streams(0), |all, word| {
        let stream = match word {
            b"fetchers" => Streams::FETCHERS,
            b"mutations" => Streams::MUTATIONS,
            b"evictions" => Streams::EVICTIONS,
            b"connevents" => Streams::CONNEVENTS,
            b"deletions" => Streams::DELETIONS,
            // memcached accepts these streams. Without a proxy, 1.6.45 sends nothing on them, or
            // only events of its crawler and page mover.
            b"rawcmds" | b"sysevents" | b"proxyreqs" | b"proxyevents" | b"proxyuser" => {
                Streams::SILENT
            }
            _ => return None,
        };
        Some(Streams(all.0 | stream.0))
    })
}
