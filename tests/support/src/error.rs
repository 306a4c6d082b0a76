//! The errors of the kit.

use std::fmt::Display;

/// Why an operation of the kit has failed.
#[derive(Debug, thiserror::Error)]
pub enum KitError {
    /// A program, file or connection has failed, so there is no result.
    #[error("{0}")]
    Failed(String),
    /// A server has violated a guarantee.
    #[error("{0}")]
    Violation(String),
}

impl KitError {
    /// For `map_err`: adds the operation that has failed.
    pub fn because<E: Display>(what: impl Display) -> impl FnOnce(E) -> KitError {
        move |source| KitError::Failed(format!("{what}: {source}"))
    }

    /// For `map_err`: a connection has ended while a request was in flight.
    pub fn disconnected(source: std::io::Error) -> KitError {
        KitError::because("the server closed a connection")(source)
    }
}

/// The value of a result. Panics with the message of an error, which may contain a log.
#[track_caller]
pub fn or_panic<T>(result: Result<T, KitError>) -> T {
    match result {
        Ok(value) => value,
        Err(error) => panic!("{error}"),
    }
}
