//! The protocols in which the load generator can send requests.

/// The protocol of the requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Protocol {
    /// memcached's classic commands.
    Text,
    /// memcached's meta commands.
    Meta,
    /// memcached's binary frames.
    Binary,
    /// Redis's protocol.
    Resp,
}
