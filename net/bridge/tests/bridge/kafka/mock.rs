//! The answers that a real broker cannot be made to give, from the mock cluster of librdkafka.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use rdkafka::mocking::MockCluster;
use rdkafka::producer::{BaseProducer, BaseRecord, DefaultProducerContext, Producer};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use rdkafka::{ClientConfig, Message};
use ringcache_test_support::server::Directory;
use serde_json::Value;

use super::topic::{receive, settings};
use crate::harness::{Bridge, DEADLINE, Node, wait_for};

const TOPIC: &str = "cache-changes";
const GROUP: &str = ", group = 'g'";

struct Kafka(MockCluster<'static, DefaultProducerContext>);

impl Kafka {
    /// As many brokers as the topic has partitions.
    fn start(brokers: i32) -> Self {
        let cluster = MockCluster::new(brokers).unwrap();
        cluster.create_topic(TOPIC, brokers, brokers).unwrap();
        Self(cluster)
    }

    fn settings(&self, more: &str) -> String {
        settings(&self.0.bootstrap_servers(), TOPIC, more)
    }

    fn client(&self) -> ClientConfig {
        ClientConfig::new().set("bootstrap.servers", self.0.bootstrap_servers()).clone()
    }

    fn publish(&self, key: &str, body: Option<&[u8]>) {
        let producer: BaseProducer = self.client().create().unwrap();
        producer.send(BaseRecord { payload: body, ..BaseRecord::to(TOPIC).key(key) }).unwrap();
        producer.flush(DEADLINE).unwrap();
    }

    /// Publishes a message whose header has the name FF. The client cannot send that, so this is a
    /// Produce request of version 3, with one record in a batch of version 2.
    fn publish_invalid_header(&self) {
        let sized = |bytes: &[u8]| [&(bytes.len() as u32).to_be_bytes(), bytes].concat();
        let (attributes_and_times, no_producer, one) = ([0; 22], [0xff; 14], 1_u32.to_be_bytes());
        let record = b"\x16\0\0\0\x02k\x02v\x02\x02\xff\0";
        let checked = [&attributes_and_times[..], &no_producer, &one, record].concat();
        let checksum = crc32c::crc32c(&checked).to_be_bytes();
        let batch = [vec![0; 8], sized(&[&[0, 0, 0, 0, 2][..], &checksum, &checked].concat())];
        let header = b"\0\0\0\x03\0\0\0\0\xff\xff\xff\xff\0\x01\0\0\xff\xff";
        let topic = &sized(TOPIC.as_bytes())[2..];
        let request = [&header[..], &one, topic, &one, &[0; 4], &sized(&batch.concat())].concat();
        let mut broker = TcpStream::connect(self.0.bootstrap_servers()).unwrap();
        broker.write_all(&sized(&request)).unwrap();
        broker.read_exact(&mut [0]).unwrap();
    }

    /// Waits for the first message with this key, and returns its body.
    fn receive(&self, key: &str) -> Value {
        let message = receive(&self.client(), TOPIC, key).pop().unwrap();
        serde_json::from_slice(message.payload().unwrap()).unwrap()
    }
}

#[test]
fn an_invalid_header_is_bad_input() {
    let (folder, kafka) = (Directory::create(), Kafka::start(1));
    let node = Node::start(&folder, &[]);
    kafka.publish_invalid_header();
    kafka.publish("good", Some(b"1"));
    let from = kafka.settings(&format!("{GROUP}, format = 'value'"));
    let config = format!("[pipeline.p]\nfrom = {{ {from} }}\n{}", node.as_target());
    let mut bridge = Bridge::start(&folder, &format!("{config}\non_error = 'skip'"));
    bridge.process.wait_for_log("offset 0: a header's name is not UTF-8");
    wait_for("the good message", || node.connect().get("good").is_some());
}

#[test]
fn a_target_reports_large_values_missing_rights_and_silence() {
    let (folder, kafka) = (Directory::create(), Kafka::start(1));
    let node = Node::start(&folder, &[]);
    let (from, to) = (node.as_source(""), kafka.settings(""));
    let config = format!("[pipeline.p]\ntimeout = 3\n{from}\nto = {{ {to} }}");
    let refuse = |error| kafka.0.request_errors(RDKafkaApiKey::Produce, &[error]);
    node.connect().set("first", "1");
    refuse(RDKafkaRespErr::RD_KAFKA_RESP_ERR_TOPIC_AUTHORIZATION_FAILED);
    Bridge::start(&folder, &config).fails_with("grant the user access");
    node.connect().set("large", "x".repeat(1_020_000));
    Bridge::start(&folder, &config).fails_with("key large: the message is too large");
    let mut bridge = Bridge::start(&folder, &format!("{config}\non_error = 'skip'"));
    bridge.process.wait_for_log("skipped key large");
    assert_eq!(kafka.receive("large")["cause"], "evicted");
    assert_eq!(kafka.receive("first")["value"], "1");

    refuse(RDKafkaRespErr::RD_KAFKA_RESP_ERR_MSG_SIZE_TOO_LARGE);
    node.connect().set("in-a-large-batch", "2");
    assert_eq!(kafka.receive("in-a-large-batch")["value"], "2");
    kafka.0.request_errors(
        RDKafkaApiKey::Produce,
        &[RDKafkaRespErr::RD_KAFKA_RESP_ERR_INVALID_RECORD; 2],
    );
    node.connect().set("invalid", "2");
    bridge.process.wait_for_log("skipped key invalid: the broker refuses the message as invalid");
    assert_eq!(kafka.receive("invalid")["cause"], "evicted");
    kafka.0.broker_round_trip_time(1, DEADLINE).unwrap();
    node.connect().set("slow", "3");
    bridge.process.wait_for_log("did not answer");
    node.connect().set("last", "4");
    kafka.0.broker_round_trip_time(1, Duration::ZERO).unwrap();
    assert_eq!([&kafka.receive("slow")["value"], &kafka.receive("last")["value"]], ["3", "4"]);
}

#[test]
fn check_finds_missing_rights_and_topics() {
    let (folder, kafka) = (Directory::create(), Kafka::start(1));
    let node = Node::start(&folder, &[]);
    let from = kafka.settings(GROUP);
    let config = format!("[pipeline.p]\nfrom = {{ {from} }}\n{}", node.as_target());
    let check = || Bridge::start_with(&folder, &config, &["check"]);
    kafka.publish("a", None);
    for (request, error) in [
        (RDKafkaApiKey::OffsetFetch, RDKafkaRespErr::RD_KAFKA_RESP_ERR_GROUP_AUTHORIZATION_FAILED),
        (RDKafkaApiKey::Fetch, RDKafkaRespErr::RD_KAFKA_RESP_ERR_TOPIC_AUTHORIZATION_FAILED),
    ] {
        kafka.0.request_errors(request, &[error]);
        check().fails_with("grant the user access");
    }
    check().succeeds();
    kafka.0.topic_error(TOPIC, RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN_TOPIC_OR_PART).unwrap();
    check().fails_with("create the topic");
}

#[test]
fn a_clear_warns_if_the_settings_of_the_topic_are_hidden() {
    let (folder, kafka) = (Directory::create(), Kafka::start(1));
    let publish = |prefix: &str, more: &str| {
        folder.write("in.jsonl", format!(r#"{{"event":"clear","key":"{prefix}"}}"#));
        let to = kafka.settings(&format!(", format = 'value'{more}"));
        let from = "from = { type = 'file', path = 'in.jsonl' }";
        Bridge::start(&folder, &format!("[pipeline.out]\n{from}\nto = {{ {to} }}")).succeeds()
    };
    assert!(publish("a:", "").contains("set `compacted`"));
    assert_eq!(receive(&kafka.client(), TOPIC, "a:")[0].payload(), None);
    assert!(!publish("", ", compacted = true").contains("set `compacted`"));
    assert_eq!(kafka.receive("~bridge:clear:")["event"], "clear");
}
