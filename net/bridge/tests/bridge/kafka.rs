//! Kafka as a target and as a source, with the mock cluster of librdkafka.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::message::{Headers, OwnedMessage};
use rdkafka::mocking::MockCluster;
use rdkafka::producer::{BaseProducer, BaseRecord, DefaultProducerContext, Producer};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use rdkafka::{ClientConfig, Message, Offset, TopicPartitionList};
use ringcache_test_support::server::Directory;
use serde_json::Value;

use crate::harness::{Bridge, DEADLINE, Node, millis, mirror, recipe, wait_for};

const TOPIC: &str = "cache-changes";
/// The group waits only briefly for a member that was killed.
const GROUP: &str = ", group = 'g', properties = { 'session.timeout.ms' = '4000', \
    'heartbeat.interval.ms' = '300' }";

struct Kafka(MockCluster<'static, DefaultProducerContext>);

fn settings(brokers: &str, more: &str) -> String {
    format!("type = 'kafka', brokers = ['{brokers}'], topic = '{TOPIC}'{more}")
}

impl Kafka {
    /// As many brokers as the topic has partitions.
    fn start(brokers: i32) -> Self {
        let cluster = MockCluster::new(brokers).unwrap();
        cluster.create_topic(TOPIC, brokers, brokers).unwrap();
        Self(cluster)
    }

    fn settings(&self, more: &str) -> String {
        settings(&self.0.bootstrap_servers(), more)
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
        serde_json::from_slice(self.receive_message(key).payload().unwrap()).unwrap()
    }

    fn receive_message(&self, key: &str) -> OwnedMessage {
        let consumer: BaseConsumer = self.client().set("group.id", "test").create().unwrap();
        let mut start = TopicPartitionList::new();
        start.add_partition_offset(TOPIC, 0, Offset::Beginning).unwrap();
        consumer.assign(&start).unwrap();
        let mut messages = std::iter::from_fn(|| consumer.poll(DEADLINE)).flatten();
        let message = messages.find(|message| message.key() == Some(key.as_bytes())).expect(key);
        message.detach()
    }

    fn committed(&self) -> Offset {
        let consumer: BaseConsumer = self.client().set("group.id", "g").create().unwrap();
        let mut list = TopicPartitionList::new();
        list.add_partition(TOPIC, 0);
        consumer.committed_offsets(list, DEADLINE).unwrap().elements()[0].offset()
    }
}

#[test]
fn the_recipe_publishes_changes() {
    let (folder, kafka) = (Directory::create(), Kafka::start(1));
    let node = Node::start(&folder, &[]);
    let heading = "Publish changes to Kafka";
    let config = recipe(heading, "toml").replace("127.0.0.1:12211", &node.link_address());
    let _bridge =
        Bridge::start(&folder, &config.replace("127.0.0.1:9092", &kafka.0.bootstrap_servers()));
    let reply = node.connect().ask("ms user:42 3 c\r\nAda");
    let mut expected: Value = serde_json::from_str(&recipe(heading, "json")).unwrap();
    expected["version"] = reply.strip_prefix("HD c").into();
    assert_eq!(kafka.receive("user:42"), expected);
}

#[test]
fn offsets_are_committed_only_after_the_write() {
    let (folder, kafka) = (Directory::create(), Kafka::start(1));
    let node = Node::start(&folder, &[]);
    let from = kafka.settings(&format!("{GROUP}, format = 'value', version_from_offset = true"));
    let config = format!("[pipeline.p]\ntimeout = 3\nfrom = {{ {from} }}\n{}", node.as_target());
    kafka.publish("a", Some(b"\xff"));
    Bridge::start_with(&folder, &config, &["run", "--dry-run"]).process.wait_for_log("/w==");
    let mut bridge = Bridge::start(&folder, &config);
    wait_for("the commit", || kafka.committed() == Offset::Offset(1));
    assert_eq!(node.connect().ask("mg a c s"), "HD c1 s1");
    node.signal("STOP");
    kafka.publish("a", None);
    bridge.process.wait_for_log("the target did not answer");
    assert_eq!(kafka.committed(), Offset::Offset(1));
    node.signal("CONT");
    wait_for("the commit", || kafka.committed() == Offset::Offset(2));
    assert_eq!(node.connect().get("a"), None);
}

#[test]
fn a_bad_message_stops_the_bridge_or_is_skipped() {
    let (folder, kafka) = (Directory::create(), Kafka::start(1));
    let node = Node::start(&folder, &[]);
    kafka.publish("", Some(b"\xff"));
    kafka.publish("", Some(br#"{"id":7,"name":"Ada"}"#));
    let from =
        kafka.settings(&format!("{GROUP}, record = {{ key = 'u:{{id}}', value = '{{name}}' }}"));
    let config = format!("[pipeline.p]\nfrom = {{ {from} }}\n{}", node.as_target());
    Bridge::start(&folder, &config).fails_with("partition 0, offset 0: not UTF-8");
    let _bridge = Bridge::start(&folder, &format!("{config}\non_error = 'skip'"));
    wait_for("the good message", || node.connect().get("u:7").as_deref() == Some("Ada"));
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
    kafka.0.broker_round_trip_time(1, DEADLINE).unwrap();
    node.connect().set("slow", "3");
    bridge.process.wait_for_log("did not answer");
    node.connect().set("last", "4");
    kafka.0.broker_round_trip_time(1, Duration::ZERO).unwrap();
    assert_eq!([&kafka.receive("slow")["value"], &kafka.receive("last")["value"]], ["3", "4"]);
}

#[test]
fn the_new_group_protocol_reads_versions_from_zero() {
    let (folder, kafka) = (Directory::create(), Kafka::start(1));
    let node = Node::start(&folder, &[]);
    let config = |more| {
        let from = kafka.settings(&format!(
            ", group = 'g', properties = {{ 'group.protocol' = 'consumer' }}, \
             record = {{ key = 'k', value = '{{revision}}', version = '{{revision}}'{more} }}"
        ));
        format!("[pipeline.p]\nfrom = {{ {from} }}\n{}", node.as_target())
    };
    kafka.publish("", Some(br#"{"revision":0}"#));
    Bridge::start_with(&folder, &config(""), &["run", "--dry-run"])
        .fails_with("add `version_starts_at_zero = true`");
    let _bridge = Bridge::start(&folder, &config(", version_starts_at_zero = true")).running();
    wait_for("revision 0", || node.connect().get("k").as_deref() == Some("0"));
    kafka.publish("", Some(br#"{"revision":1}"#));
    kafka.publish("", Some(br#"{"revision":0}"#));
    wait_for("the commit", || kafka.committed() == Offset::Offset(3));
    assert_eq!(node.connect().get("k").as_deref(), Some("1"));
}

#[test]
fn a_clear_in_a_compacted_topic_has_a_body_and_a_key_of_its_own() {
    let (folder, kafka) = (Directory::create(), Kafka::start(1));
    let node = Node::start(&folder, &[]);
    let publish = |prefix: &str, more: &str| {
        folder.write("in.jsonl", format!(r#"{{"event":"clear","key":"{prefix}"}}"#));
        let to = kafka.settings(&format!(", format = 'value'{more}"));
        let from = "from = { type = 'file', path = 'in.jsonl' }";
        Bridge::start(&folder, &format!("[pipeline.out]\n{from}\nto = {{ {to} }}")).succeeds()
    };
    assert!(publish("a:", "").contains("set `compacted`"));
    assert_eq!(kafka.receive_message("a:").payload(), None);
    assert!(!publish("", ", compacted = true").contains("set `compacted`"));
    let clear = kafka.receive_message("~bridge:clear:");
    assert!(clear.payload().is_some_and(|body| !body.is_empty()));
    assert_eq!(clear.headers().unwrap().get(0).value, Some(&b"clear"[..]));

    node.connect().set("flushed", "1");
    let from = kafka.settings(&format!("{GROUP}, format = 'value'"));
    let config = format!("[pipeline.p]\nfrom = {{ {from} }}\n{}", node.as_target());
    let _bridge = Bridge::start(&folder, &config);
    wait_for("the clear", || node.connect().get("flushed").is_none());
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
fn memory_is_bounded_in_bytes() {
    let (folder, kafka) = (Directory::create(), Kafka::start(1));
    let node = Node::start(&folder, &[]);
    // The mock keeps 5 MB of compressed messages.
    let mut settings = kafka.client();
    settings.set("compression.codec", "lz4").set("message.max.bytes", "100000000");
    let producer: BaseProducer = settings.set("batch.num.messages", "1").create().unwrap();
    let from = kafka.settings(&format!("{GROUP}, format = 'value'"));
    let config = format!("[pipeline.p]\non_error = 'skip'\nfrom = {{ {from} }}\n");
    let mut bridge = Bridge::start(&folder, &(config + &node.as_target())).running();
    node.signal("STOP");
    for (at, bytes) in [1_000_000; 200].into_iter().chain([40_000_000, 1]).enumerate() {
        let (key, body) = (at.to_string(), vec![b'x'; bytes]);
        producer.send(BaseRecord::to(TOPIC).key(&key).payload(&body)).unwrap();
    }
    producer.flush(DEADLINE).unwrap();
    node.signal("CONT");
    wait_for("the last message", || node.connect().get("201").is_some());
    bridge.process.wait_for_log("offset 200: it has more than 16777216 bytes");
    let peak = bridge.process.peak_mib().unwrap();
    println!("peak memory: {peak} MiB");
    assert!(peak <= 128);
}

/// The mock brokers cannot be killed, but they drop all connections. Those that a child process
/// has inherited stay open and silent.
#[test]
fn kills_lose_nothing() {
    let kafka = Kafka::start(3);
    mirror::run(&kafka.settings(""), &kafka.settings(GROUP), &mut || {
        (1..=3).for_each(|broker| kafka.0.broker_down(broker).unwrap());
        std::thread::sleep(millis(200));
        (1..=3).for_each(|broker| kafka.0.broker_up(broker).unwrap());
    });
}

/// `RINGCACHE_KAFKA` is the address of a broker with an empty topic `cache-changes`, and
/// `RINGCACHE_KAFKA_FAULT` a shell command that kills and restarts it.
#[test]
#[ignore = "needs a real broker"]
fn kills_lose_nothing_with_a_real_broker() {
    let variables = ["RINGCACHE_KAFKA", "RINGCACHE_KAFKA_FAULT"];
    let [broker, fault] = variables.map(|name| std::env::var(name).expect(name));
    let to = settings(&broker, ", format = 'value'");
    // The session outlasts a restart of the broker.
    let from = format!("{to}, group = 'g', properties = {{ 'session.timeout.ms' = '30000' }}");
    mirror::run(&to, &from, &mut || {
        assert!(std::process::Command::new("sh").args(["-c", &fault]).status().unwrap().success());
    });
}
