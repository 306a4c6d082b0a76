//! The bridge's error type. An error is transient if a retry can succeed, and fatal otherwise.

use std::fmt::{self, Display};
use std::time::Duration;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// A failure of a source or target. Bad input in a single row or message is a
/// [`Rejection`](crate::change::Rejection) instead.
#[derive(Debug)]
pub(crate) struct Error {
    message: String,
    kind: FailureKind,
}

#[derive(Debug, PartialEq)]
enum FailureKind {
    Transient,
    /// Transient too.
    ConnectionRefused,
    Fatal,
    Denied,
    Login,
}

impl Error {
    /// An error after which the pipeline reconnects and tries again.
    pub(crate) fn transient(message: impl Display) -> Self {
        Self { message: message.to_string(), kind: FailureKind::Transient }
    }

    /// An error that stops the pipeline. The message should say what to do.
    pub(crate) fn fatal(message: impl Display) -> Self {
        Self { message: message.to_string(), kind: FailureKind::Fatal }
    }

    /// The fatal error for a right that the user lacks.
    pub(crate) fn denied(message: impl Display) -> Self {
        Self { message: message.to_string(), kind: FailureKind::Denied }
    }

    /// The fatal error for a user or password that a server does not accept.
    pub(crate) fn login(message: impl Display) -> Self {
        Self { message: message.to_string(), kind: FailureKind::Login }
    }

    /// The transient error for a port on which nobody listens.
    pub(crate) fn connection_refused(message: impl Display) -> Self {
        Self { message: message.to_string(), kind: FailureKind::ConnectionRefused }
    }

    /// The transient error for a peer that has not answered in time.
    pub(crate) fn timeout(peer: &str, timeout: Duration) -> Self {
        let advice = "check its load and the network, or raise `timeout`";
        Self::transient(format!("{peer} did not answer within {timeout:?}: {advice}"))
    }

    pub(crate) fn is_transient(&self) -> bool {
        matches!(self.kind, FailureKind::Transient | FailureKind::ConnectionRefused)
    }

    pub(crate) fn is_connection_refused(&self) -> bool {
        self.kind == FailureKind::ConnectionRefused
    }

    pub(crate) fn is_about_login(&self) -> bool {
        self.kind == FailureKind::Login
    }

    pub(crate) fn is_denied(&self) -> bool {
        self.kind == FailureKind::Denied
    }

    /// Appends text to the message.
    pub(crate) fn followed_by(self, text: &str) -> Self {
        Self { message: self.message + text, ..self }
    }

    /// Prefixes the message with `subject` and a colon.
    pub(crate) fn context(self, subject: impl Display) -> Self {
        Self { message: format!("{subject}: {}", self.message), ..self }
    }
}

impl Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}

/// Converts the errors of libraries. `context` says what failed.
pub(crate) trait ErrorContext<T> {
    /// Converts to a transient error.
    fn or_retry(self, context: impl Display) -> Result<T>;
    /// Converts to a fatal error.
    fn or_stop(self, context: impl Display) -> Result<T>;
}

impl<T, E: Display> ErrorContext<T> for Result<T, E> {
    fn or_retry(self, context: impl Display) -> Result<T> {
        self.map_err(|error| Error::transient(error).context(context))
    }

    fn or_stop(self, context: impl Display) -> Result<T> {
        self.map_err(|error| Error::fatal(error).context(context))
    }
}

/// Cancels `work` with a transient error if `peer` does not complete it within `timeout`.
pub(crate) async fn with_timeout<T>(
    timeout: Duration,
    peer: &str,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    tokio::time::timeout(timeout, work).await.unwrap_or_else(|_| Err(Error::timeout(peer, timeout)))
}
