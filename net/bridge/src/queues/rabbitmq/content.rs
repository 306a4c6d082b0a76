//! The content of a received message, in a form that a checkpoint can hold. No I/O.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use lapin::message::Delivery;
use lapin::types::AMQPValue;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::queues::message::Message;

/// Two deliveries of one message have equal contents.
#[derive(PartialEq, Serialize, Deserialize)]
pub(super) struct MessageContent {
    routing_key: String,
    headers: Vec<(String, Vec<u8>)>,
    /// The size of the body as it was received.
    pub bytes: usize,
    /// Empty if the message was too large.
    #[serde(serialize_with = "to_base64", deserialize_with = "from_base64")]
    body: Vec<u8>,
}

impl MessageContent {
    pub fn of(delivery: Delivery, message_bytes_max: usize) -> Self {
        let headers = delivery.properties.headers().iter().flatten();
        // The broker's own headers differ between deliveries.
        let headers = headers.filter(|(name, _)| !name.as_str().starts_with("x-"));
        let bytes = delivery.data.len();
        Self {
            routing_key: delivery.routing_key.to_string(),
            headers: headers.map(|(name, value)| (name.to_string(), text_of(value))).collect(),
            bytes,
            body: if bytes > message_bytes_max { Vec::new() } else { delivery.data },
        }
    }

    pub fn has_body(&self) -> bool {
        self.body.len() == self.bytes
    }

    pub fn as_message(&self) -> Message<'_> {
        let headers = self.headers.iter().map(|(name, value)| (name.as_str(), value.into()));
        Message {
            key: Some(self.routing_key.as_bytes()),
            body: Some(Cow::Borrowed(&self.body)),
            headers: headers.collect(),
        }
    }
}

/// Converts a string or an integer to text. Other types become empty, which is invalid for a key or
/// a number.
fn text_of(value: &AMQPValue) -> Vec<u8> {
    let number = match *value {
        AMQPValue::LongString(ref text) => return text.as_bytes().into(),
        AMQPValue::ByteArray(ref bytes) => return bytes.as_slice().into(),
        AMQPValue::ShortShortInt(number) => number.into(),
        AMQPValue::ShortShortUInt(number) => number.into(),
        AMQPValue::ShortInt(number) => number.into(),
        AMQPValue::ShortUInt(number) => number.into(),
        AMQPValue::LongInt(number) => number.into(),
        AMQPValue::LongUInt(number) => number.into(),
        AMQPValue::LongLongInt(number) => number,
        _ => return Vec::new(),
    };
    i64::to_string(&number).into_bytes()
}

fn to_base64<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&STANDARD.encode(bytes))
}

fn from_base64<'d, D: Deserializer<'d>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    STANDARD.decode(<&str>::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}
