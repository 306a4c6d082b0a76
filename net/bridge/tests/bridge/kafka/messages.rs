//! Formats, sizes, codecs, transactions and clears.

use std::fs::{self, File};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rdkafka::message::Headers;
use rdkafka::producer::{BaseProducer, Producer};
use rdkafka::{Message, Offset};
use serde_json::Value;

use super::Case;
use super::topic::{COMPACTED, record};
use crate::harness::{Bridge, DEADLINE, Monitor, noise, recipe, wait_for};

pub const VALUES: &str = ", format = 'value'";

pub fn the_recipe_publishes_changes(case: &mut Case<'_>) {
    let heading = "Publish changes to Kafka";
    case.topic.name = "cache-changes".into();
    case.topic.create(1, &[]);
    let config = recipe(heading, "toml").replace("127.0.0.1:12211", &case.node.link_address());
    let _bridge = case.start(&config.replace("127.0.0.1:9092", &case.topic.brokers.address(0, 0)));
    let body = |key| -> Value {
        serde_json::from_slice(case.topic.receive(key).pop().unwrap().payload().unwrap()).unwrap()
    };
    let reply = case.node.connect().ask("ms user:42 3 c\r\nAda");
    let mut expected: Value = serde_json::from_str(&recipe(heading, "json")).unwrap();
    expected["version"] = reply.strip_prefix("HD c").into();
    assert_eq!(body("user:42"), expected);
    case.node.connect().set("user:photo", noise(1, 1_000_000));
    assert!(body("user:photo")["value_base64"] == STANDARD.encode(noise(1, 1_000_000)));
}

pub fn offsets_are_committed_only_after_the_write(case: &mut Case<'_>) {
    let Case { topic, node, folder } = &*case;
    let config = case.consuming(", format = 'value', version_from_offset = true") + "timeout = 10";
    topic.create(1, &[]);
    topic.publish(0, &["a=x"]);
    Bridge::start_with(folder, &config, &["run", "--dry-run"]).process.wait_for_log(r#""x""#);
    assert_eq!(topic.committed(), Offset::Invalid);
    let mut bridge = case.start(&config);
    topic.wait_until_read();
    assert_eq!(node.connect().ask("mg a c s"), "HD c1 s1");
    node.signal("STOP");
    topic.publish(0, &["a"]);
    bridge.process.wait_for_log("raise `timeout`; retrying");
    assert_eq!(topic.committed(), Offset::Offset(1));
    node.signal("CONT");
    topic.wait_until_read();
    assert_eq!(node.connect().get("a"), None);
}

pub fn a_bad_message_stops_the_bridge_or_is_skipped(case: &mut Case<'_>) {
    case.topic.create(1, &[]);
    case.topic.publish(0, &["=NaN", r#"={"id":8}"#, r#"={"id":7,"name":"Ada"}"#]);
    case.node.connect().set("u:8", "old");
    let config = case.consuming(", record = { key = 'u:{id}', value = '{name}' }");
    case.start(&config).fails_with("partition 0, offset 0: invalid JSON");
    let _bridge = case.start(&(config + "on_error = 'skip'"));
    case.node.wait_for_value("u:7", Some("Ada"));
    case.node.wait_for_value("u:8", None);
}

pub fn a_damaged_batch_stops_the_bridge_or_is_skipped(case: &mut Case<'_>) {
    let topic = &case.topic;
    topic.create(2, &[]);
    topic.publish(0, &["before=1"]);
    let producer: BaseProducer = topic.client().set("linger.ms", "60000").create().unwrap();
    (0..5).for_each(|_| producer.send(record(&topic.name, "lost", b"damage")).unwrap());
    wait_for("one batch", || producer.flush(DEADLINE).is_ok());
    topic.publish(0, &["after=1"]);
    topic.publish(1, &["other=1"]);
    let segment = |id| format!("data{id}/{}-0/{:020}.log", topic.name, 0);
    let paths = [0, 1, 2].map(|id| topic.brokers.folder.path().join(segment(id)));
    let path = paths.iter().find(|path| path.exists()).unwrap();
    let at = memchr::memmem::find(&fs::read(path).unwrap(), b"damage").unwrap();
    let file = File::options().write(true).open(path).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, b"D", at as u64).unwrap();

    let config = case.consuming(VALUES);
    case.start(&config).fails_with("partition 0, offsets 1 to 5: a batch of messages is damaged");
    let _bridge = case.start(&(config + "on_error = 'skip'"));
    ["before", "after", "other"].iter().for_each(|key| case.node.wait_for_value(key, Some("1")));
    assert_eq!(case.node.connect().get("lost"), None);
}

pub fn all_codecs_of_the_java_client_are_read(case: &mut Case<'_>) {
    case.topic.create(1, &[]);
    let (_bridge, value) = (case.start(&case.consuming(VALUES)), "text ".repeat(20_000));
    for codec in ["gzip", "snappy", "lz4", "zstd"] {
        let input = case.folder.write("input", format!("{codec}\t{value}\n"));
        let name = &case.topic.name;
        let flags =
            format!("--topic {name} --compression-codec {codec} --reader-property parse.key=true");
        let mut tool = case.topic.brokers.tool("ConsoleProducer", &flags);
        let output = tool.stdin(File::open(input).unwrap()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        case.node.wait_for_value(codec, Some(&value));
    }
}

pub fn large_values_fit_or_are_named(case: &mut Case<'_>) {
    case.topic.create(1, &[("max.message.bytes", "100000")]);
    let (config, mut client) = (case.publishing(VALUES), case.node.connect());
    client.set("large", noise(1, 200_000));
    case.start(&config).fails_with("key large: the message is too large");
    (0..50).for_each(|key| client.set(&key.to_string(), noise(key, 60_000)));
    let mut bridge = case.start(&(config + "on_error = 'skip'"));
    bridge.process.wait_for_log("skipped key large");
    assert_eq!(case.topic.receive("large").pop().unwrap().payload(), None);
    for key in [0, 25, 49] {
        let message = case.topic.receive(&key.to_string()).pop().unwrap();
        assert!(message.payload() == Some(&noise(key, 60_000)));
    }
}

pub fn memory_is_bounded_in_bytes(case: &mut Case<'_>) {
    let Case { topic, node, .. } = &*case;
    topic.create(1, &[]);
    for (codec, sizes) in [("zstd", &[1_000_000; 400][..]), ("lz4", &[40_000_000, 1])] {
        let mut settings = topic.client();
        settings.set("compression.codec", codec).set("batch.num.messages", "1");
        let producer: BaseProducer = settings.create().unwrap();
        for (at, bytes) in sizes.iter().enumerate() {
            producer
                .send(record(&topic.name, &(at % 200).to_string(), &vec![b'x'; *bytes]))
                .unwrap();
        }
        producer.flush(DEADLINE).unwrap();
    }
    let mut bridge = case.start(&(case.consuming(VALUES) + "on_error = 'skip'"));
    node.wait_for_value("1", Some("x"));
    bridge.process.wait_for_log("offset 400: it has more than 16777216 bytes");
    let peak = bridge.process.peak_mib().unwrap();
    println!("peak memory: {peak} MiB");
    assert!(peak <= 128);
}

pub fn only_committed_transactions_are_read(case: &mut Case<'_>) {
    let (Case { topic, node, .. }, monitor) = (&*case, Monitor::new());
    topic.create(1, &[]);
    let _bridge = case.start(&monitor.serving(&case.consuming(VALUES)));
    let producer: BaseProducer = topic.client().set("transactional.id", "t").create().unwrap();
    producer.init_transactions(DEADLINE).unwrap();
    let begin = |key| {
        producer.begin_transaction().unwrap();
        producer.send(record(&topic.name, key, b"1")).unwrap();
        producer.flush(DEADLINE).unwrap();
    };
    begin("aborted");
    producer.abort_transaction(DEADLINE).unwrap();
    topic.wait_until_read();
    begin("open");
    topic.publish(0, &["later=1"]);
    wait_for("the stall", || !monitor.is_healthy() && monitor.metric("lag_seconds") > Some(5.0));
    assert_eq!(node.connect().get("later"), None);
    producer.commit_transaction(DEADLINE).unwrap();
    wait_for("its end", || monitor.is_healthy() && monitor.metric("lag_seconds") == Some(0.0));
    let values = node.connect().get_all(["aborted", "open", "later"].map(String::from));
    assert_eq!(values, [None, Some("1".into()), Some("1".into())]);
}

pub fn a_clear_deletes_only_older_values(case: &mut Case<'_>) {
    let set = |name: &'static str| {
        (0..100).map(move |at| format!(r#"{{"key":"u:{name}{at}","value":"1"}}"#))
    };
    let lines = set("old").chain([r#"{"event":"clear","key":"u:"}"#.into()]).chain(set("new"));
    case.topic.create(4, &[]);
    case.import(&Vec::from_iter(lines).join("\n"), "").succeeds();
    case.node.connect().set("u:of-a-client", "1");
    (0..4).for_each(|id| case.topic.publish(id, &[&format!(r#"={{"key":"{id}","value":"1"}}"#)]));
    let _bridge = case.start(&case.consuming(""));
    (0..4).for_each(|id| case.node.wait_for_value(&id.to_string(), Some("1")));
    let count = |name| {
        let keys = (0..100).map(|at| format!("u:{name}{at}"));
        case.node.connect().get_all(keys).iter().flatten().count()
    };
    assert_eq!(
        (count("old"), count("new"), case.node.connect().get("u:of-a-client")),
        (0, 100, None)
    );
}

pub fn a_compacted_topic_forgets_deleted_keys_but_no_clear(case: &mut Case<'_>) {
    case.topic.create(1, &COMPACTED);
    case.import(r#"{"event":"clear","key":"a:"}"#, VALUES).succeeds();
    let clear = case.topic.receive("~bridge:clear:a:").pop().unwrap();
    assert_eq!(clear.headers().unwrap().get(0).value, Some(&b"clear"[..]));
    let lines =
        r#"{"key":"gone","value":"1"}|{"key":"kept","value":"1"}|{"event":"delete","key":"gone"}"#;
    case.import(&lines.replace('|', "\n"), "").succeeds();
    case.topic.wait_until_compacted("gone");

    case.node.connect().set("a:flushed", "1");
    let _bridge = case.start(&case.consuming(""));
    case.topic.wait_until_read();
    let values = case.node.connect().get_all(["a:flushed", "gone", "kept"].map(String::from));
    assert_eq!(values, [None, None, Some("1".into())]);
}
