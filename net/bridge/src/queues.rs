//! Message brokers as sources and targets. `message` has the formats, which both brokers share, and
//! `debezium` reads the change events of Debezium.

mod debezium;
pub(crate) mod kafka;
mod message;
pub(crate) mod rabbitmq;
