//! A primary sends long values from its own memory, which overwrites must not reuse meanwhile.

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::records::{await_complete_copy, await_equal};
use ringcache_test_support::text;

use crate::certificates::Authority;
use crate::server::{Directory, Server};

const KEYS: usize = 600;

/// 6 to 40 KB, which differ by key and round.
fn value(key: usize, round: usize) -> String {
    format!("{key:04}{round:04}").repeat(750 + (key * 1741 + round * 97) % 4250)
}

/// Stores 14 MB. Every batch has medium and large records.
fn overwrite(primary: &Server, round: usize) {
    let mut connection = primary.connect();
    for key in 0..KEYS {
        let value = value(key, round);
        assert_eq!(connection.ask(&format!("set k{key} 0 0 {}\r\n{value}", value.len())), "STORED");
    }
}

/// The window exceeds the buffers of the sockets, so a send stays incomplete during the pause.
#[test]
fn a_paused_replica_receives_intact_values() {
    let (authority, directory) = (Authority::create(), Directory::create());
    let tls = authority.link_flags();
    let tls: Vec<&str> = tls.iter().map(String::as_str).collect();
    let file = format!("ext_path={}:128m", directory.path().join("flash").display());
    let flash = ["-m", "8", "--flash-wait-ms", "10000", "-o", &file];
    for (both, own) in [(&[][..], &[][..]), (&tls, &[]), (&[], &flash)] {
        let both = [&["-t", "1", "--replication-timeout-ms", "60000"], both].concat();
        let primary = Server::primary(&[&both, own, &["--replication-window", "64"]].concat());
        let replica = Server::replica_of(primary.replication_port(), &both);
        overwrite(&primary, 0);
        await_complete_copy(&primary, &replica);
        replica.signal("STOP");
        (1..5).for_each(|round| overwrite(&primary, round));
        replica.signal("CONT");
        await_equal(&primary, &replica);
        for name in ["damaged_batches", "damaged_records"] {
            let count = replica.connect().stat("stats replication", name);
            assert_eq!(count.as_deref(), Some("0"), "{name} with {both:?} {own:?}");
        }
        let verified = replica.ringctl(&["verify"]);
        assert!(verified.status.success(), "{both:?} {own:?}: {}", text(&verified.stdout));
    }
}

#[test]
fn slots_move_with_intact_values_while_they_are_overwritten() {
    let mut nodes = Cluster::formed(2, &["-t", "1", "-m", "64"]);
    let (target, source) = (nodes.node(0), nodes.node(1));
    overwrite(source, 0);
    let mut round = 0;
    let drained = std::thread::scope(|scope| {
        let draining = scope.spawn(|| source.ringctl(&["cluster", "drain"]));
        while !draining.is_finished() {
            round += 1;
            overwrite(source, round);
        }
        draining.join().unwrap()
    });
    assert!(drained.status.success(), "{}", text(&drained.stderr));
    let damaged = target.connect().stat("stats replication", "damaged_batches");
    assert_eq!(damaged.as_deref(), Some("0"));
    nodes.kill(1);
    let mut connection = nodes.node(0).connect();
    for key in 0..KEYS {
        assert!(connection.get(&format!("k{key}")) == Some(value(key, round)), "k{key}");
    }
}
