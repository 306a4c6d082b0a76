//! Message brokers as sources and targets. `message` has the formats, which both brokers share.

pub(crate) mod kafka;
mod message;
pub(crate) mod rabbitmq;
