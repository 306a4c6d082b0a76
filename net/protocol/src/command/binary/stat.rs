//! `stat`: the statistics of the text protocol, with one frame per line.
//!
//! ```text
//! request   key: the name of the report, or empty for the general statistics
//! response  key: name · value: value     once per statistic
//!           no body                      at the end
//! ```

use ringcache_engine::send_buffer::SendBuffer;

use super::BinaryRequest;
use crate::command::stats;
use crate::context::{CommandContext, Flow};
use crate::wire::frame::{FrameStatus, RequestTag, Response, push_error};

/// Name of the only statistic in the reply to `detail dump`.
const DETAILED: &[u8] = b"detailed";

/// Executes the command. A value after the key is treated as the next request.
///
/// Cost: as the `stats` command of the text protocol, and a copy of its reply.
pub fn stat(context: &mut CommandContext<'_, '_, '_>, request: &BinaryRequest<'_>) -> Flow {
    // As in the text protocol: writes on other workers are only counted by prefix when their
    // outcomes arrive.
    let is_detail = request.key.starts_with(b"detail");
    if is_detail && !context.may_take_over() {
        return Flow::Wait;
    }
    let mut text = Vec::new();
    let is_known =
        is_supported(request.key) && stats::report(context.session, request.key, &mut text);
    // `detail on` already applies to the next request.
    context.read_context.observer = context.session.observer();
    let output = context.sink();
    if !is_known || text.starts_with(b"CLIENT_ERROR") {
        push_error(request.tag, FrameStatus::NotFound, output);
        return Flow::Consumed(request.head_bytes);
    }
    if request.key == b"detail dump" {
        push_stat(request.tag, DETAILED, &text, output);
    } else {
        push_lines(request.tag, &text, output);
    }
    push_stat(request.tag, b"", b"", output);
    Flow::Consumed(request.head_bytes)
}

/// Whether this protocol supports the report.
fn is_supported(key: &[u8]) -> bool {
    matches!(
        key,
        b"" | b"reset"
            | b"settings"
            | b"items"
            | b"slabs"
            | b"sizes"
            | b"detail on"
            | b"detail off"
            | b"detail dump"
    )
}

/// Appends a frame for each `STAT <name> <value>` in `text`. The other lines are only
/// confirmations.
fn push_lines(tag: RequestTag, text: &[u8], output: &mut SendBuffer) {
    for line in text.split(|&byte| byte == b'\n') {
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        let Some(stat) = line.strip_prefix(b"STAT ") else { continue };
        let end = stat.iter().position(|&byte| byte == b' ').unwrap_or(stat.len());
        push_stat(tag, &stat[..end], stat.get(end + 1..).unwrap_or_default(), output);
    }
}

fn push_stat(tag: RequestTag, name: &[u8], value: &[u8], output: &mut SendBuffer) {
    Response { key: name, value_bytes: value.len(), ..Response::SUCCESS }.push(tag, output);
    output.push(value);
}
