//! Selects the text or binary protocol for a connection, from `-B` and its first byte.

use crate::context::Login;
use crate::options::{Binding, SessionOptions};
use crate::wire::frame::REQUEST;

/// The protocol of a connection and the login state of its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    /// No byte has been received yet. Holds the listener's protocol if it differs from `-B`.
    Unknown(Option<Binding>),
    Text(Login),
    Binary(Login),
    /// A command of another node, in either protocol.
    Relayed,
}

impl Default for Dialect {
    fn default() -> Self {
        Dialect::Unknown(None)
    }
}

impl Dialect {
    /// Determines the protocol from the first byte if `binding` allows both.
    pub(super) fn of(first: u8, binding: Binding, options: &SessionOptions) -> Self {
        let is_binary = match binding {
            Binding::Auto => first == REQUEST,
            Binding::Ascii => false,
            Binding::Binary => true,
        };
        let login = |is_needed| if is_needed { Login::Needed } else { Login::Done };
        if is_binary {
            Dialect::Binary(login(options.binary_login))
        } else {
            Dialect::Text(login(options.text_login))
        }
    }
}
