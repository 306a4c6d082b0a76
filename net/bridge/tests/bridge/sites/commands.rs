//! The flag `V` of `ms` and `md`, as docs/reference/protocol.md describes it.

use std::time::{SystemTime, UNIX_EPOCH};

use super::Site;
use crate::harness::rounds::wait_until_in_sync;

/// A version of site 9 for the time `seconds` from now.
fn version(seconds: u64) -> u64 {
    let millis = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
    ringcache_engine::Version::last_of(millis + 1000 * seconds).0 & !63 | 9
}

#[test]
fn versions_decide_on_any_node() {
    let site = Site::without_number(3, &["--lock-prefix", "lock:"]);
    let (now, later) = (version(1), version(2));
    assert_eq!(site.ask(&format!("md k V{now}")), "CLIENT_ERROR invalid flag");
    site.set_number(1);
    for key in (0..12).map(|at| format!("k{at}")) {
        for (command, reply) in [
            (format!("ms {key} 1 V{now}\r\na"), "HD"),
            (format!("ms {key} 1 V{now}\r\nb"), "EX"),
            (format!("md {key} V{}", now - 64), "EX"),
            (format!("md {key} V{later}"), "HD"),
            (format!("ms {key} 1 V{now} MC\r\na"), "EX"),
            (format!("ms {key} 1 V{}\r\nc", later + 64), "HD"),
            (format!("md {key} V9"), "HD"),
            (format!("md {key} V9"), "NF"),
            (format!("ms {key} 1\r\nd"), "HD"),
        ] {
            assert_eq!(site.ask(&command), reply, "{command}");
        }
        let cas: u64 = site.ask(&format!("mg {key} c"))[4..].parse().unwrap();
        assert_eq!(cas as f64 as u64, cas, "a client with doubles can use it");
        assert_eq!(site.ask(&format!("cas {key} 0 0 1 {cas}\r\ne")), "STORED");
    }
    let mut client = site.connect();
    for (command, error) in [
        ("ms k 1 V64\r\na".to_owned(), "needs the version of a site"),
        ("ms k 1 V9\r\na".to_owned(), "needs the version of a site"),
        ("md k Vx".to_owned(), "needs the version of a site"),
        (format!("ms k 1 V{now} C5\r\na"), "does not work with V"),
        (format!("ms k 1 V{}\r\na", version(4000)), "more than an hour ahead"),
        (format!("ms lock:a 1 V{now}\r\na"), "lock"),
        ("md lock:a V9".to_owned(), "lock"),
    ] {
        let reply = client.ask(&command);
        assert!(reply.contains("_ERROR") && reply.contains(error), "{command}: {reply}");
    }
    let refusal = site.ringctl(&["cluster", "set", "site", "2"]);
    assert!(!refusal.status.success(), "a site keeps its number");
}

#[test]
fn a_repeated_write_waits_for_the_replicas_too() {
    // With more workers, some writes are executed by another one.
    ["1", "2"].into_iter().for_each(repeat_a_write);
}

fn repeat_a_write(workers: &str) {
    let flags = format!("--replicas 2 --replication-mode semi-sync -t {workers}");
    let mut site = Site::without_number(3, &flags.split(' ').collect::<Vec<_>>());
    site.set_number(1);
    let primary = wait_until_in_sync(&site.nodes);
    let mut clients = [(); 2].map(|()| site.nodes[primary].connect());
    // Without a majority, the primary cannot continue alone.
    [1, 2].iter().for_each(|at| site.nodes[(primary + at) % 3].set_suspended(true));
    let command = format!("ms k 1 V{}\r\na\r\n", version(0));
    clients.iter_mut().for_each(|client| client.send(&command));
    for reply in clients.each_mut().map(|client| client.receive_line()) {
        assert!(reply.starts_with("SERVER_ERROR"), "{reply}");
    }
}

#[test]
fn a_deleted_prefix_is_no_success_while_another_site_may_have_keys() {
    let (west, east) = (Site::start(1, &[]), Site::start(2, &[]));
    let _bridges = west.connect_with(&east, "deletes");
    west.store("user:", 10, "old");
    east.store("user:", 15, "old");
    let output = west.ringctl(&["delete", "--prefix", "user:"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("--this-site"), "{output:?}");
    west.wait_until_sent(&east);
    assert_eq!([&west, &east].map(|site| site.count("user:", 15, "old")), [0, 5]);
    assert!(east.ringctl(&["delete", "--prefix", "user:", "--this-site"]).status.success());
    assert_eq!(east.count("user:", 15, "old"), 0);
}
