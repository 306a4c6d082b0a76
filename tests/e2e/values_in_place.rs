//! A primary sends long values from its own memory, which overwrites must not reuse meanwhile.

use ringcache_test_support::records::{await_complete_copy, await_equal};
use ringcache_test_support::text;

use crate::certificates::Authority;
use crate::server::{Directory, Server};

const KEYS: usize = 600;

/// Stores 14 MB in values of 6 to 40 KB, which differ by key and round. Every batch has medium and
/// large records.
fn overwrite(primary: &Server, round: usize) {
    let mut connection = primary.connect();
    for key in 0..KEYS {
        let value = format!("{key:04}{round:04}").repeat(750 + (key * 1741 + round * 97) % 4250);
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
