//! Kafka as a target and as a source. Brokers start slowly, so all cases share three of Apache
//! Kafka, and each has its own topic. `RINGCACHE_KAFKA_CASE` selects the cases with this text in
//! their name.

mod brokers;
mod debezium;
mod events;
mod gaps;
mod groups;
mod messages;
mod mock;
mod security;
mod speed;
mod topic;
mod types;

use std::sync::Mutex;

use ringcache_test_support::server::Directory;
use rustix::process::Signal;

use self::brokers::Brokers;
use self::topic::Topic;
use crate::harness::{Bridge, Node, mirror};

/// The cases mostly wait.
const THREADS: usize = 4;

/// What a case works with.
struct Case<'b> {
    topic: Topic<'b>,
    node: Node,
    folder: Directory,
}

impl Case<'_> {
    /// A pipeline from the topic to the node. `more` are settings of the source after a comma.
    fn consuming(&self, more: &str) -> String {
        let from = self.topic.settings(&format!(", group = '{}'{more}", self.topic.name));
        format!("[pipeline.p]\nfrom = {{ {from} }}\n{}\n", self.node.as_target())
    }

    /// A pipeline from the node to the topic.
    fn publishing(&self, more: &str) -> String {
        let (from, to) = (self.node.as_source(""), self.topic.settings(more));
        format!("[pipeline.out]\n{from}\nto = {{ {to} }}\n")
    }

    fn start(&self, config: &str) -> Bridge {
        Bridge::start(&self.folder, config)
    }

    /// Publishes the changes in these lines of JSON.
    fn import(&self, lines: &str, more: &str) -> Bridge {
        self.folder.write("in.jsonl", lines);
        let (from, to) = ("from = { type = 'file', path = 'in.jsonl' }", self.topic.settings(more));
        self.start(&format!("[pipeline.import]\n{from}\nto = {{ {to} }}"))
    }

    /// Stops the bridge once the group has committed all messages.
    fn stop_at_end(&self, bridge: Bridge) {
        self.topic.wait_until_read();
        bridge.stop();
    }
}

fn is_selected(name: &str) -> bool {
    name.contains(&std::env::var("RINGCACHE_KAFKA_CASE").unwrap_or_default())
}

macro_rules! cases {
    ($($case:path),* $(,)?) => { vec![$((stringify!($case), $case as fn(&mut Case<'_>))),*] };
}

#[test]
fn apache_kafka_passes_all_cases_and_kills() {
    let Some(mut brokers) = Brokers::start() else { return };
    let cases = Mutex::new(cases![
        messages::the_recipe_publishes_changes,
        messages::offsets_are_committed_only_after_the_write,
        messages::a_bad_message_stops_the_bridge_or_is_skipped,
        messages::a_damaged_batch_stops_the_bridge_or_is_skipped,
        messages::all_codecs_of_the_java_client_are_read,
        messages::large_values_fit_or_are_named,
        messages::memory_is_bounded_in_bytes,
        messages::only_committed_transactions_are_read,
        messages::a_clear_deletes_only_older_values,
        messages::a_compacted_topic_forgets_deleted_keys_but_no_clear,
        security::logins_and_certificates_work_or_are_named,
        security::mistakes_in_the_settings_are_named,
        groups::a_restart_waits_for_no_session,
        groups::the_new_protocol_reads_versions_from_zero,
        groups::added_partitions_are_read_from_their_start,
        groups::a_key_that_has_moved_in_the_backlog_gets_its_newest_value,
        groups::a_frozen_bridge_restores_no_old_value,
        gaps::removed_messages_are_a_gap,
        gaps::a_new_topic_and_moved_offsets_are_gaps,
        gaps::two_bridges_both_find_a_gap_and_repair_all_partitions,
        gaps::removed_tombstones_are_a_gap,
        gaps::a_new_group_at_the_end_skips_nothing_after_its_start,
        gaps::an_emptied_cache_gets_only_the_newest_values,
        gaps::a_new_topic_gets_all_records_again,
        debezium::the_recipe_follows_postgres,
        types::each_type_of_postgres_is_right_or_refused,
        types::each_type_of_mysql_is_right_or_refused,
        events::a_second_snapshot_deletes_the_rows_that_it_lacks,
        events::an_unknown_key_is_a_gap,
        events::a_second_cache_cannot_share_the_group,
        events::a_plain_key_of_a_tombstone_is_its_only_field,
    ]);
    let next = || cases.lock().unwrap().pop();
    let run = |(name, case): (&str, fn(&mut Case<'_>))| {
        let (folder, topic) = (Directory::create(), Topic::new(&brokers, name));
        let started = std::time::Instant::now();
        case(&mut Case { topic, node: Node::start(&folder, &[]), folder });
        println!("{name} has passed in {:.1?}", started.elapsed());
    };
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                for case in std::iter::from_fn(next).filter(|(name, _)| is_selected(name)) {
                    let thread = std::thread::Builder::new().name(case.0.to_owned());
                    drop(thread.spawn_scoped(scope, move || run(case)).map(wait_for_end));
                }
            });
        }
    });
    if is_selected("kills") {
        kills_lose_nothing(&mut brokers);
    }
    if is_selected("replicas") {
        missing_replicas_are_named(&brokers);
    }
}

/// Without a join, a failed case fails the scope, but lets the other cases run.
fn wait_for_end(thread: std::thread::ScopedJoinHandle<'_, ()>) {
    while !thread.is_finished() {
        std::thread::sleep(crate::harness::millis(20));
    }
}

/// Each broker leads one partition.
fn kills_lose_nothing(brokers: &mut Brokers) {
    let topic = Topic::new(brokers, "kills");
    topic.create_replicated(3, &[("min.insync.replicas", "2")]);
    let to = topic.settings(", format = 'value'");
    let mut victims = (0..3).cycle();
    mirror::run(&to, &format!("{to}, group = 'kills'"), &mut || {
        brokers.restart(victims.next().unwrap());
    });
}

fn missing_replicas_are_named(brokers: &Brokers) {
    let (folder, topic) = (Directory::create(), Topic::new(brokers, "replicas"));
    topic.create_replicated(1, &[("min.insync.replicas", "3")]);
    let case = Case { topic, node: Node::start(&folder, &[]), folder };
    let mut bridge = case.start(&case.publishing("")).running();
    brokers.processes[2].signal(Signal::TERM);
    crate::harness::wait_for("the cause", || {
        case.node.connect().set("key", "value");
        bridge.process.is_running() && bridge.process.log().contains("2 in-sync replicas, but")
    });
}
