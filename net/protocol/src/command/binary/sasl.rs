//! SASL authentication: `list mechanisms`, `auth` and `step`. The only mechanism is PLAIN (RFC
//! 4616).
//!
//! ```text
//! request   key: mechanism · value: [identity to act as] 0 user 0 password
//! response  "Authenticated"
//! ```
//!
//! A client may first send `auth` with the mechanism but no value, and then the value with `step`.

use super::BinaryRequest;
use crate::context::{CommandContext, Flow, Login};
use crate::limits::{AUTH_BYTES_MAX, MECHANISM_BYTES_MAX};
use crate::node_control::Misuse;
use crate::wire::frame::{FrameStatus, Opcode, Response, push_error, push_value};

const MECHANISM: &[u8] = b"PLAIN";
const DONE: &[u8] = b"Authenticated";

/// Whether clients may use a command before they are authenticated.
pub fn is_allowed_before_login(opcode: Opcode) -> bool {
    matches!(opcode, Opcode::SaslMechanisms | Opcode::SaslAuth | Opcode::SaslStep | Opcode::Version)
}

/// `list mechanisms`. As in memcached, this resets the login: an authenticated client must
/// authenticate again.
pub fn mechanisms(
    context: &mut CommandContext<'_, '_, '_>,
    request: &BinaryRequest<'_>,
    login: &mut Login,
) -> Flow {
    if !is_sasl_enabled(context) {
        return request.refuse(context, FrameStatus::UnknownCommand);
    }
    if *login == Login::Done {
        *login = Login::Needed;
    }
    push_value(request.tag, MECHANISM, context.sink());
    Flow::Consumed(request.bytes())
}

/// Executes `auth`. Without a value, the credentials follow in a `step`.
pub fn auth(
    context: &mut CommandContext<'_, '_, '_>,
    request: &BinaryRequest<'_>,
    login: &mut Login,
) -> Flow {
    if !is_sasl_enabled(context) {
        return request.refuse(context, FrameStatus::UnknownCommand);
    }
    if request.key.len() > MECHANISM_BYTES_MAX {
        return request.refuse(context, FrameStatus::Invalid);
    }
    if !request.key.eq_ignore_ascii_case(MECHANISM) {
        return fail(context, request, login, "the mechanism is not PLAIN");
    }
    if request.value_bytes == 0 {
        *login = Login::AwaitingCredentials;
        Response { status: FrameStatus::AuthContinues, ..Response::SUCCESS }
            .push(request.tag, context.sink());
        return Flow::Consumed(request.bytes());
    }
    check(context, request, login)
}

/// Executes `step`, which follows an `auth` without a value.
pub fn step(
    context: &mut CommandContext<'_, '_, '_>,
    request: &BinaryRequest<'_>,
    login: &mut Login,
) -> Flow {
    if !is_sasl_enabled(context) {
        return request.refuse(context, FrameStatus::UnknownCommand);
    }
    if request.key.len() > MECHANISM_BYTES_MAX {
        return request.refuse(context, FrameStatus::Invalid);
    }
    if *login != Login::AwaitingCredentials {
        return fail(context, request, login, "a step without a preceding auth");
    }
    check(context, request, login)
}

/// Checks the user and password in the value.
fn check(
    context: &mut CommandContext<'_, '_, '_>,
    request: &BinaryRequest<'_>,
    login: &mut Login,
) -> Flow {
    if request.value_bytes > AUTH_BYTES_MAX {
        return fail(context, request, login, "the credentials are too long");
    }
    let Some(value) = request.value() else { return Flow::NeedInput(request.bytes()) };
    let Some((user, password)) = read_plain(value) else {
        return fail(context, request, login, "the credentials are malformed");
    };
    if !context.session.node.verify_password(user, password) {
        return fail(context, request, login, "unknown user or wrong password");
    }
    *login = Login::Done;
    context.session.counters.auth_cmds.add(1);
    push_value(request.tag, DONE, context.sink());
    Flow::Consumed(request.bytes())
}

/// Counts and logs a failed login. The client does not learn the reason. The value of the request
/// is discarded.
fn fail(
    context: &mut CommandContext<'_, '_, '_>,
    request: &BinaryRequest<'_>,
    login: &mut Login,
    reason: &str,
) -> Flow {
    *login = Login::Needed;
    context.session.counters.auth_cmds.add(1);
    context.session.counters.auth_errors.add(1);
    context.session.node.log_misuse(
        context.session.session_id,
        context.session.now,
        Misuse::FailedLogin(reason),
    );
    push_error(request.tag, FrameStatus::Unauthenticated, context.sink());
    Flow::Swallow { consumed: request.head_bytes, bytes: request.value_bytes as u64 }
}

/// Extracts the user and password. Acting for another user is not supported, so the first field
/// must be empty or equal to the user.
fn read_plain(value: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut parts = value.split(|&byte| byte == 0);
    let (identity, user, password) = (parts.next()?, parts.next()?, parts.next()?);
    let is_same_user = identity.is_empty() || identity == user;
    (is_same_user && !user.is_empty() && parts.next().is_none()).then_some((user, password))
}

fn is_sasl_enabled(context: &CommandContext<'_, '_, '_>) -> bool {
    context.session.shared.options.binary_login
}

#[cfg(test)]
mod tests {
    use super::read_plain;

    #[test]
    fn credentials_have_three_parts() {
        assert_eq!(read_plain(b"\0user\0pass"), Some((&b"user"[..], &b"pass"[..])));
        assert_eq!(read_plain(b"user\0user\0pass"), Some((&b"user"[..], &b"pass"[..])));
        assert_eq!(read_plain(b"\0user\0"), Some((&b"user"[..], &b""[..])));
        for bad in
            [&b""[..], b"\0", b"user\0pass", b"other\0user\0pass", b"\0user\0pass\0", b"\0\0pass"]
        {
            assert_eq!(read_plain(bad), None, "{}", bad.escape_ascii());
        }
    }
}
