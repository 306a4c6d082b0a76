//! Kafka as a source and a target. The client is librdkafka.
//!
//! - `client`, `errors`: the settings and errors of all clients. `topic`: asks about the topic.
//! - `positions`, `cursor`: decide where reading continues, and whether it has missed anything.
//! - `member`: holds the partitions, and commits. `reader`, `fetch_size`: fetch the messages.
//! - `settings`: turns messages into changes. `replay`: leaves out those that are outdated.
//! - `history`: what earlier messages mean for later ones. `rivals`: bridges of other caches.
//! - `claim`: reads the partitions of one generation of the group.
//! - `source`, `target`: the two ends.
//!
//! docs/decisions/0069-gaps.md explains why a source has three clients.

mod claim;
mod client;
mod cursor;
mod errors;
mod fetch_size;
mod history;
mod member;
mod positions;
mod reader;
mod replay;
mod rivals;
mod settings;
mod source;
mod target;
mod topic;

pub(crate) use self::settings::KafkaSourceConfig;
pub(crate) use self::source::KafkaSource;
pub(crate) use self::target::KafkaTargetConfig;

/// The header of a clear that has the number of its copies. Each copy then covers only the keys of
/// its own partition.
const PARTITIONS_HEADER: &str = "partitions";
