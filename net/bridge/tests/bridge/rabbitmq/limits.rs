//! The limits of a user's rights, and of the bridge's memory.

use lapin::options::QueueDeclareOptions;
use ringcache_test_support::server::Directory;

use super::broker::{Rabbit, text};
use crate::harness::{Bridge, Node, wait_for};

pub fn check_finds_missing_rights_and_streams(rabbit: &Rabbit) {
    let folder = Directory::create();
    let node = Node::start(&folder, &[]);
    let check = |user: &str, config: String| {
        let config = config.replace("amqp://", &format!("amqp://{user}:{user}@"));
        Bridge::start_with(&folder, &config, &["check"])
    };
    let (from, to) = (|more| rabbit.consuming(&node, more), |more| rabbit.publishing(&node, more));
    rabbit.declare("rights", &[]);
    check("write", from("queue = 'rights'")).fails_with("grant the user `read`");
    check("read", from("queue = 'rights'")).succeeds();
    for target in ["queue = 'rights'", "exchange = 'amq.topic'"] {
        check("read", to(target)).fails_with("access to exchange");
        check("write", to(target)).succeeds();
    }
    assert_eq!(rabbit.counts("rights"), (0, 0));
    check("guest", to("exchange = 'none'")).fails_with("create it, or correct `exchange`");
    check("read", from("queue = 'absent'")).fails_with("does not exist, and cannot be created");
    check("configure", from("queue = 'absent'")).fails_with("grant the user `read`");
    assert!(check("guest", from("queue = 'absent'")).succeeds().contains("would create"));

    let dry_run = |more| Bridge::start_with(&folder, &from(more), &["run", "--dry-run"]);
    dry_run("queue = 'absent'").fails_with("cannot read a queue that does not exist");
    let options = QueueDeclareOptions { durable: true, auto_delete: true, ..Default::default() };
    rabbit.with_channel(async |channel| {
        channel.queue_declare("auto".into(), options, <_>::default()).await
    });
    rabbit.publish("auto", br#"{"key":"a","value":"1"}"#);
    dry_run("queue = 'auto'").fails_with("would delete an auto-delete queue");
    assert_eq!(rabbit.counts("auto"), (1, 0));

    rabbit.declare("stream", &[("x-queue-type", text("stream"))]);
    check("guest", from("queue = 'stream'")).fails_with("is a stream");
    Bridge::start(&folder, &from("queue = 'stream'")).fails_with("is a stream");
    check("guest", to("queue = 'stream'")).succeeds();
}

pub fn memory_is_bounded_in_bytes(rabbit: &Rabbit) {
    let folder = Directory::create();
    let node = Node::start(&folder, &[]);
    let config = rabbit.consuming(&node, "queue = 'large', format = 'value'");
    let mut bridge = Bridge::start(&folder, &(config + "on_error = 'skip'")).running();
    node.signal("STOP");
    let sizes = [1_000_000; 150].into_iter().chain([150_000_000, 1]);
    rabbit.publish_all("large", sizes.map(|bytes| vec![b'x'; bytes]));
    node.signal("CONT");
    wait_for("the last message", || node.connect().ask("mg large s") == "HD s1");
    bridge.process.wait_for_log("it has more than 16777216 bytes");
    let peak = bridge.process.peak_mib().unwrap();
    println!("peak memory: {peak} MiB");
    assert!(peak <= 128);
}
