//! The rate at which the bridge consumes, beside that of Kafka's own consumer benchmark.

use std::time::Instant;

use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use ringcache_test_support::server::Directory;

use super::Case;
use super::brokers::Brokers;
use super::messages::VALUES;
use super::topic::Topic;
use crate::harness::{DEADLINE, Node, millis, noise};

const MESSAGES: u64 = 2_000_000;
const KEYS: u64 = 100_000;

#[test]
#[ignore = "a benchmark"]
fn consuming_values_of_1_kb() {
    let Some(brokers) = Brokers::start() else { return };
    let topic = Topic::new(&brokers, "speed");
    topic.create(3, &[]);
    // The default of the Java client.
    let producer: BaseProducer = topic.client().set("batch.size", "16384").create().unwrap();
    let value = noise(1, 1000);
    for at in 0..MESSAGES {
        let key = (at % KEYS).to_string();
        while producer.send(BaseRecord::to("speed").key(&key).payload(&value)).is_err() {
            producer.poll(millis(10));
        }
    }
    producer.flush(DEADLINE).unwrap();
    for run in 0..3 {
        let flags = format!("--topic speed --group java{run} --num-records {MESSAGES}");
        let output = brokers.tool("ConsumerPerformance", &flags).output().unwrap().stdout;
        // The last column leaves out the start of the program, and the time to join the group.
        let output = String::from_utf8(output).unwrap();
        let java: f64 = output.trim().rsplit(", ").next().unwrap().parse().expect(&output);

        let folder = Directory::create();
        let case =
            Case { topic: Topic::new(&brokers, "speed"), node: Node::start(&folder, &[]), folder };
        let config = case.consuming(VALUES).replace("group = 'speed'", &format!("group = '{run}'"));
        let (started, bridge) = (Instant::now(), case.start(&config));
        while case.node.stat_number("cmd_set") < MESSAGES {
            assert!(started.elapsed() < DEADLINE);
            std::thread::sleep(millis(20));
        }
        let rate = MESSAGES as f64 / started.elapsed().as_secs_f64();
        let peak = bridge.process.peak_mib().unwrap();
        println!("Kafka {java:.0}/s, bridge {rate:.0}/s with {peak} MiB: {:.2}", rate / java);
    }
}
