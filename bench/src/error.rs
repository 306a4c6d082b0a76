//! The errors that abort a measurement. An aborted measurement reports no figures.

use std::io;
use std::path::PathBuf;

use ringcache_test_support::error::KitError;

/// The reason why a command failed. See [`BenchError::exit_code`].
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// The test kit could not start or reach a server.
    #[error("{0}")]
    Failed(String),
    /// A connection ended while requests were in flight.
    #[error("the server closed a connection during the run{}", reason(.source))]
    Disconnected {
        /// `None` if the server closed it normally.
        source: Option<io::Error>,
    },
    /// Requests are in flight, but no replies arrive.
    #[error("the server has not answered {in_flight} requests for {seconds} s{hint}")]
    Stalled {
        /// Number of requests without a reply.
        in_flight: usize,
        /// Seconds since the last reply.
        seconds: u64,
        /// A possible explanation, or an empty string.
        hint: &'static str,
    },
    /// The server's reply does not match the request.
    #[error("unexpected reply to {request}: {reply:?}")]
    UnexpectedReply {
        /// The request.
        request: &'static str,
        /// The beginning of the reply.
        reply: String,
    },
    /// The keys could not be stored before the run.
    #[error(
        "{refused} of {keys} keys could not be stored before the run; the first reply was {reply:?}"
    )]
    Preload {
        /// Sets that failed.
        refused: u64,
        /// Sets that were sent.
        keys: u64,
        /// The server's reply to the first of them.
        reply: String,
    },
    /// An open-loop run did not reach its rate, so its latencies are those of a lower load.
    #[error(
        "the rate of {requested:.0} requests/s was not reached: {reached:.0}/s were answered; \
         lower the rate or add threads"
    )]
    RateNotReached {
        /// Requested requests per second.
        requested: f64,
        /// Requests per second that were answered.
        reached: f64,
    },
    /// A round had misses, errors or no requests, so it measured another load than intended.
    #[error("{0}")]
    InvalidRound(String),
    /// An option is invalid, alone or in combination with another one.
    #[error("{0}")]
    Usage(String),
    /// A trace file is missing or invalid.
    #[error("cannot replay {}: {reason}", path.display())]
    Trace {
        /// As given on the command line.
        path: PathBuf,
        /// The reason.
        reason: String,
    },
    /// A server's program could not be started.
    #[error("cannot start {}: {source}", path.display())]
    Start {
        /// The program.
        path: PathBuf,
        /// The kernel's reason.
        source: io::Error,
    },
    /// The operating system refused something that the measurement needs.
    #[error("{what}: {source}")]
    Os {
        /// The operation that failed.
        what: &'static str,
        /// The kernel's reason.
        source: io::Error,
    },
    /// A baseline can't be read, or is from another version of this program.
    #[error(
        "cannot compare with {}: {reason}; `ringbench regress --record` writes a new one",
        path.display()
    )]
    Baseline {
        /// The file.
        path: PathBuf,
        /// The reason.
        reason: String,
    },
    /// The program that counts instructions did not report a count.
    #[error("{} reported no count: {output}", path.display())]
    Count {
        /// The program.
        path: PathBuf,
        /// The program's output.
        output: String,
    },
    /// The server violated a guarantee, or is slower than allowed. The text has the details.
    #[error("{0}")]
    Violation(String),
}

impl BenchError {
    /// For `map_err`: adds the failed operation to an error of the operating system.
    pub fn os_error<E: Into<io::Error>>(what: &'static str) -> impl FnOnce(E) -> BenchError {
        move |source| BenchError::Os { what, source: source.into() }
    }

    /// The exit code of the process: 1 for a wrong or slow server, 2 for no result.
    pub fn exit_code(&self) -> u8 {
        match self {
            BenchError::Violation(_) => 1,
            _ => 2,
        }
    }
}

impl From<KitError> for BenchError {
    fn from(error: KitError) -> BenchError {
        match error {
            KitError::Failed(reason) => BenchError::Failed(reason),
            KitError::Violation(reason) => BenchError::Violation(reason),
        }
    }
}

fn reason(source: &Option<io::Error>) -> String {
    source.as_ref().map(|error| format!(": {error}")).unwrap_or_default()
}
