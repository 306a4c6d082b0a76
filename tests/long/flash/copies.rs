//! Replicas, backups and moves of slots include the records on flash.

use std::time::Duration;

use ringcache_test_support::cluster::{Cluster, status};
use ringcache_test_support::records::{await_complete_copy, await_equal, await_records};

use super::ledger::{FlashFile, Ledger, RECORDS};
use super::restarts::stop;
use super::result;
use crate::server::Server;
use crate::wait::await_that;

#[test]
fn replicas_with_and_without_flash_are_equal() {
    let files = [FlashFile::new(), FlashFile::new()];
    let primary = files[0].start(&["--replication-port", "-1"]);
    let mut ledger = Ledger::filled(&primary);
    let (of, memory) =
        (format!("127.0.0.1:{}", primary.replication_port()), files[1].beside("memory"));
    let start = || files[1].start(&["--replica-of", &of, "-t", "3", "-e", &memory]);
    let (on_flash, in_memory) = (start(), Server::replica_of(primary.replication_port(), &[]));
    ledger.change(&primary, 0);
    await_complete_copy(&primary, &on_flash);
    stop(on_flash, "USR1");
    ledger.change(&primary, 1);
    let on_flash = start();
    assert!(on_flash.stderr().contains("kept the records on flash"), "{}", on_flash.stderr());
    for replica in [&on_flash, &in_memory] {
        await_equal(&primary, replica);
        ledger.check_values(replica);
        assert_eq!(result(replica, &["verify"])["equal"], true);
    }
}

#[test]
fn a_backup_has_the_records_on_flash_and_restores_into_flash() {
    let files = [FlashFile::new(), FlashFile::new(), FlashFile::new()];
    let (node, backup) = (files[0].start(&[]), files[0].beside("backup"));
    let mut ledger = Ledger::filled(&node);
    ledger.change(&node, 0);
    result(&node, &["backup", &backup]);
    ledger.check(&Server::ringcached(&["--restore", &backup]));
    ledger.check(&files[1].start(&["--restore", &backup]));
    let running = files[2].start(&["-t", "1"]);
    result(&running, &["restore", &backup]);
    ledger.check(&running);
}

/// Records that go to flash before they are sent would cost the replica a full copy.
#[test]
fn a_restore_waits_for_a_slow_replica() {
    let (file, source) = (FlashFile::of_size("256m"), Server::ringcached(&["-m", "256"]));
    let (mut ledger, backup) = (Ledger::default(), file.beside("backup"));
    ledger.fill(&source, 0..6 * RECORDS);
    result(&source, &["backup", &backup]);
    let primary = file.start(&["--replication-port", "-1", "-t", "1", "-m", "32"]);
    let replica = Server::replica_of(primary.replication_port(), &["-m", "256"]);
    await_complete_copy(&primary, &replica);
    replica.while_slowed(|| result(&primary, &["restore", &backup]));
    await_records(&[&replica], ledger.len());
    assert!(!primary.log().contains("cause=\"forgotten\""), "{}", primary.log());
    ledger.check_values(&replica);
}

/// The node with the largest file gets three fifths of the slots, while clients write.
#[test]
fn slots_move_with_their_records_on_flash() {
    let files = ["24m", "24m", "88m"].map(FlashFile::of_size);
    let mut nodes = Cluster::new(3, &[]);
    for (at, file) in files.iter().enumerate() {
        nodes.flags = file.flags(&[]);
        nodes.start(at);
    }
    nodes.await_that("the cluster is formed", |status| status["slots_without_group"] == 0);
    let (mut ledger, server) = (Ledger::default(), &nodes.node(0));
    ledger.fill(server, 0..5 * RECORDS / 2);
    assert!(server.stat_number("extstore_objects_used") > RECORDS / 8);
    let slots_of_last = || {
        let status = status(nodes.node(0));
        let mut groups = status["groups"].as_array()?.iter();
        groups.find(|group| group["primary"] == nodes.address(2))?["slots"].as_u64()
    };
    let mut rounds = 0..;
    await_that("the last node has its share", || {
        ledger.change(server, rounds.next().expect("it has no end") % 2 * 5);
        std::thread::sleep(Duration::from_millis(200));
        slots_of_last().is_some_and(|slots| slots.abs_diff(16384 * 3 / 5) < 200)
    });
    await_records(&nodes.running().collect::<Vec<_>>(), ledger.len());
    ledger.check_values(nodes.node(1));
}
