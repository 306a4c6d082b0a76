//! Login for the text protocol with `-Y`: a `set` of any key, whose data contains the user and the
//! password.
//!
//! ```text
//! set <any> <any> <any> <bytes>       STORED | CLIENT_ERROR authentication failure
//! <user> <password>
//! ```

use memchr::memchr;

use crate::command::text::store::DataBlock;
use crate::context::{CommandContext, Flow, Login};
use crate::limits::{AUTH_BYTES_MAX, LINE_BYTES_MAX};
use crate::node_control::Misuse;
use crate::observe::events::CloseReason;
use crate::wire::line::{CommandLine, Tokens};
use crate::wire::number::parse_u32;

const UNAUTHENTICATED: &[u8] = b"CLIENT_ERROR unauthenticated\r\n";
const TOO_LONG: &[u8] = b"CLIENT_ERROR auth token too long\r\n";
const BAD_TERMINATION: &[u8] = b"CLIENT_ERROR bad command line termination\r\n";
const BAD_TOKEN: &[u8] = b"CLIENT_ERROR bad authentication token format\r\n";
const FAILURE: &[u8] = b"CLIENT_ERROR authentication failure\r\n";

/// Minimum length of a line, without its `\n`. A shorter one cannot be a login and closes the
/// connection.
const COMMAND_BYTES_MIN: usize = 6;

/// Executes the command at the start of `input` for a client that is not logged in. Only the login
/// is accepted; after a failure the client may try again.
pub fn authenticate(
    context: &mut CommandContext<'_, '_, '_>,
    input: &[u8],
    login: &mut Login,
) -> Flow {
    let Some(end) = memchr(b'\n', input) else {
        return if input.len() > LINE_BYTES_MAX {
            Flow::Close(CloseReason::Error)
        } else {
            Flow::NeedInput(input.len() + 1)
        };
    };
    if end < COMMAND_BYTES_MIN {
        return Flow::Close(CloseReason::Error);
    }
    let line = &input[..end];
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    let command = CommandLine { args: line, input, line_bytes: end + 1 };
    let bytes = Tokens::of(line).nth(4).and_then(parse_u32).map(|bytes| bytes as usize);
    let Some(bytes) = bytes.filter(|_| line.starts_with(b"set")) else {
        return context.reply(UNAUTHENTICATED, command.line_bytes);
    };
    if bytes > AUTH_BYTES_MAX {
        return context.reply(TOO_LONG, command.line_bytes);
    }
    let consumed = command.line_bytes + bytes + 2;
    match DataBlock::of(command, bytes, None) {
        DataBlock::Incomplete => Flow::NeedInput(consumed),
        DataBlock::BadTerminator(_) => context.reply(BAD_TERMINATION, consumed),
        DataBlock::Complete(token, _) => check(context, token, consumed, login),
    }
}

/// Checks the user and password.
fn check(
    context: &mut CommandContext<'_, '_, '_>,
    token: &[u8],
    consumed: usize,
    login: &mut Login,
) -> Flow {
    let Some(end) = memchr(b' ', token) else {
        return context.reply(BAD_TOKEN, consumed);
    };
    let (user, password) = (&token[..end], &token[end + 1..]);
    let session = &context.session;
    session.counters.auth_cmds.add(1);
    if session.node.verify_password(user, password) {
        *login = Login::Done;
        return context.reply(b"STORED\r\n", consumed);
    }
    session.counters.auth_errors.add(1);
    let misuse = Misuse::FailedLogin("unknown user or wrong password");
    session.node.log_misuse(session.session_id, session.now, misuse);
    context.reply(FAILURE, consumed)
}
