//! Learns how a queue was declared. AMQP has no request for that, but the broker refuses a
//! declaration that differs, and names the first difference. No I/O.

use std::time::Duration;

use lapin::options::QueueDeclareOptions;
use lapin::types::{AMQPValue, FieldTable};

use super::limits::QueueLimits;

/// An argument of streams. The broker ignores it if a classic or quorum queue exists, but refuses
/// to create one with it.
const CREATION_GUARD: &str = "x-max-age";

/// What is known of a queue's declaration.
pub(super) struct QueueDeclaration {
    pub options: QueueDeclareOptions,
    arguments: FieldTable,
}

impl QueueDeclaration {
    /// A durable queue without arguments.
    pub fn plain() -> Self {
        let options = QueueDeclareOptions { durable: true, ..Default::default() };
        Self { options, arguments: FieldTable::default() }
    }

    /// The arguments of a declaration that cannot create the queue, if that has just been deleted.
    pub fn probe(&self) -> FieldTable {
        let mut arguments = self.arguments.clone();
        // A stream, which may be the default type, refuses this value.
        arguments.insert(CREATION_GUARD.into(), AMQPValue::Boolean(false));
        arguments
    }

    /// Whether the `refusal` of a probe shows that the queue is missing.
    pub fn is_creation_refused(refusal: &str) -> bool {
        refusal.contains(&format!("invalid arg '{CREATION_GUARD}'"))
    }

    /// Corrects the difference that `refusal` names. Returns `None` if it names none, for example
    /// because the broker has cut it off after 255 bytes.
    pub fn correct(&mut self, refusal: &str) -> Option<()> {
        let (name, _) = refusal.split_once("inequivalent arg '")?.1.split_once('\'')?;
        let (_, current) = refusal.rsplit_once(" but current is ")?;
        let (value, kind) = match current.strip_prefix("the value '") {
            Some(typed) => typed.rsplit_once("' of type '")?,
            None => (current.strip_prefix('\'')?.rsplit_once('\'')?.0, "longstr'"),
        };
        let argument = match kind.split_once('\'')?.0 {
            "longstr" => AMQPValue::LongString(value.into()),
            "bool" => AMQPValue::Boolean(value == "true"),
            _ => AMQPValue::LongLongInt(value.parse().ok()?),
        };
        match name {
            "durable" => self.options.durable = value == "true",
            "auto_delete" => self.options.auto_delete = value == "true",
            _ => _ = self.arguments.insert(name.into(), argument),
        }
        Some(())
    }

    pub fn limits(&self) -> QueueLimits {
        QueueLimits {
            ttl: self.number("x-message-ttl").map(Duration::from_millis),
            length: self.dropping_limit("x-max-length").and_then(|it| it.try_into().ok()),
            bytes: self.dropping_limit("x-max-length-bytes"),
        }
    }

    /// A queue that rejects new messages tells their publishers, and drops none.
    fn dropping_limit(&self, name: &str) -> Option<u64> {
        let overflow = self.arguments.inner().get("x-overflow").and_then(AMQPValue::as_long_string);
        let rejects = overflow.is_some_and(|it| it.as_bytes().starts_with(b"reject-publish"));
        self.number(name).filter(|_| !rejects)
    }

    fn number(&self, name: &str) -> Option<u64> {
        self.arguments.inner().get(name)?.as_long_long_int()?.try_into().ok()
    }
}
