//! RabbitMQ as a target and as a source. A broker starts slowly, so all cases share one of each
//! version.

mod broker;
mod dropping;
mod invalidator;
mod limits;
mod quorum;
mod replaced;

use ringcache_test_support::server::Directory;
use rustix::process::Signal;

use self::broker::{Rabbit, text};
use crate::harness::{Bridge, Node, mirror, rounds, wait_for};

#[test]
fn faults_and_kills_lose_nothing() {
    let Some(mut rabbit) = Rabbit::version_3() else { return };
    cases_of_both_versions(&rabbit);
    refusals_say_what_to_do(&rabbit);
    replaced::a_restart_of_the_broker_is_no_gap(&mut rabbit);
    a_full_queue_and_a_silent_broker_only_delay_changes(&mut rabbit);
    let to = rabbit.settings("queue = 'mirror', format = 'value'");
    let secure = to
        .replace("amqp:", "amqps:")
        .replace(&rabbit.port.to_string(), &rabbit.tls_port.to_string());
    let from = format!("{secure}, tls = {{ ca = {:?} }}", rabbit.folder.path().join("cert.pem"));
    mirror::run(&to, &from, &mut || {
        rabbit.process.kill();
        rabbit.wait_until_ready(rabbit.process.log().len());
    });
}

#[test]
fn version_4_loses_nothing_at_its_limits() {
    let Some(rabbit) = Rabbit::version_4() else { return };
    cases_of_both_versions(&rabbit);
    quorum::a_bad_message_uses_up_no_deliveries(&rabbit);
    quorum::kills_use_up_no_deliveries(&rabbit);
    quorum::a_refused_value_waits_for_a_larger_cache(&rabbit);
    quorum::a_failure_among_redelivered_messages_keeps_their_order(&rabbit);
    quorum::a_saved_copy_is_used_only_if_its_original_returns(&rabbit);
    quorum::an_outdated_copy_leaves_no_old_value(&rabbit);
    limits::memory_is_bounded_in_bytes(&rabbit);
    replaced::a_consumer_that_is_lost_without_a_cancellation_is_a_gap(&rabbit);
}

#[test]
#[ignore = "starts the broker twice"]
fn kills_lose_nothing_in_a_quorum_queue() {
    let Some(mut rabbit) = Rabbit::version_4() else { return };
    rabbit.declare("mirror", &[("x-queue-type", text("quorum"))]);
    let queue = rabbit.settings("queue = 'mirror'");
    mirror::run(&queue, &queue, &mut || {
        rabbit.process.kill();
        rabbit.wait_until_ready(rabbit.process.log().len());
    });
}

fn cases_of_both_versions(rabbit: &Rabbit) {
    replaced::a_queue_that_is_deleted_during_a_connection_is_left_to_its_owner(rabbit);
    bad_messages_stop_the_bridge_or_become_dead_letters(rabbit);
    limits::check_finds_missing_rights_and_streams(rabbit);
    quorum::only_a_classic_queue_is_created_again(rabbit);
    dropping::messages_that_expire_during_a_stop_are_a_gap(rabbit);
    dropping::a_stop_within_the_limits_is_no_gap(rabbit);
    dropping::a_queue_that_overflows_behind_a_slow_target_is_a_gap(rabbit);
    dropping::no_burst_overflows_a_short_queue_unnoticed(rabbit);
    dropping::a_queue_that_overflows_its_size_is_a_gap(rabbit);
    replaced::a_queue_that_is_replaced_under_its_consumer_is_a_gap(rabbit);
    replaced::a_queue_that_is_replaced_during_a_stop_is_a_gap(rabbit);
    replaced::a_kill_during_the_repair_does_not_hide_the_gap(rabbit);
    replaced::another_bridge_does_not_hide_the_gap(rabbit);
    replaced::the_owner_has_time_to_declare_a_classic_queue_again(rabbit);
}

fn bad_messages_stop_the_bridge_or_become_dead_letters(rabbit: &Rabbit) {
    let folder = Directory::create();
    let node = Node::start(&folder, &[]);
    rabbit.declare("dead", &[]);
    rabbit.declare(
        "in",
        &[("x-dead-letter-exchange", text("")), ("x-dead-letter-routing-key", text("dead"))],
    );
    rabbit.publish("in", b"\xff");
    rabbit.publish("in", br#"{"key":"a","value":"1"}"#);
    let config = rabbit.consuming(&node, "queue = 'in'");
    Bridge::start(&folder, &config).fails_with("in the queue in: not UTF-8");
    let skipping = config + "on_error = 'skip'";
    Bridge::start_with(&folder, &skipping, &["run", "--dry-run"]).succeeds();
    let _bridge = Bridge::start(&folder, &skipping);
    wait_for("the good message", || node.connect().get("a").is_some());
    wait_for("the dead letter", || rabbit.take("dead") == Some(vec![0xff]));
    let long_key = format!(r#"{{"key":"{:0300}","value":"1"}}"#, 0).into_bytes();
    rabbit.publish("in", &long_key);
    wait_for("the rejected message", || rabbit.take("dead").as_ref() == Some(&long_key));
}

fn refusals_say_what_to_do(rabbit: &Rabbit) {
    let folder = Directory::create();
    let node = Node::start(&folder, &[]);
    node.connect().set("a", "x".repeat(100_000));
    let run = |config: String| {
        Bridge::start_with(&folder, &(config + "retry_for = 0"), &["run", "--restart"])
    };
    let to = |more| rabbit.publishing(&node, more);
    run(to("queue = 'q'").replace("//", "//guest:wrong@")).fails_with("check the login");
    run(to("queue = 'q'")).fails_with("set `max_message_size`");
    run(to("queue = 'q', max_message_size = 100000")).fails_with("key a: the message is too large");
    run(to("exchange = 'none'")).fails_with("no exchange 'none'");
    run(to("exchange = 'amq.topic', format = 'event'"))
        .fails_with("no queue receives the routing key `a`");
}

fn a_full_queue_and_a_silent_broker_only_delay_changes(rabbit: &mut Rabbit) {
    let folder = Directory::create();
    let (source, target) = (Node::start(&folder, &[]), Node::start(&folder, &[]));
    rabbit.declare("short", &[("x-max-length", 20.into()), ("x-overflow", text("reject-publish"))]);
    rounds::write(source.port(), 1, rounds::command).join().unwrap();
    let start = |config: String| Bridge::start(&folder, &(config + "timeout = 2"));
    let mut publisher = start(rabbit.publishing(&source, "queue = 'short'"));
    publisher.process.wait_for_log("a queue is full");
    publisher.process.wait_for_log("did not answer");
    let mut consumer = start(rabbit.consuming(&target, "queue = 'short'"));
    rounds::wait_for_round(&mut target.connect(), 1);
    rabbit.process.signal(Signal::STOP);
    rounds::write(source.port(), 2, rounds::command).join().unwrap();
    consumer.process.wait_for_log("retrying");
    rabbit.process.signal(Signal::CONT);
    rounds::wait_for_round(&mut target.connect(), 2);
}
