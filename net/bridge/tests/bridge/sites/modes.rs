//! What each mode sends, and what stays at its site.

use ringcache_test_support::server::Directory;

use super::Site;
use crate::harness::{Bridge, example, millis, noise, wait_for};

#[test]
fn a_delete_removes_even_a_newer_value_and_nothing_else_crosses() {
    let (west, east) = (Site::start(1, &[]), Site::start(2, &[]));
    let _bridges = west.connect_with(&east, "deletes");
    east.gate.set_blocked(true);
    west.store("k", 100, "old");
    west.delete("k", 100);
    west.store("k", 100, "new");
    west.delete("absent", 100);
    west.store("filled", 100, "west");
    for prefix in ["k", "absent", "filled"] {
        east.store(prefix, 100, "east");
    }
    east.gate.set_blocked(false);
    west.wait_until_sent(&east);
    east.wait_until_sent(&west);
    assert_eq!(["k", "absent", "filled"].map(|it| east.count(it, 100, "east")), [0, 0, 100]);
    assert_eq!([west.count("k", 100, "new"), west.count("filled", 100, "west")], [100, 100]);
}

#[test]
fn a_replaced_delete_reaches_sites_but_no_other_consumer() {
    let (west, east) = (Site::start(1, &[]), Site::start(2, &[]));
    let to_file = format!(
        "[pipeline.log]\n{}\nto = {{ type = 'file', path = 'log.jsonl' }}\n",
        west.as_source(", secret_file = 'secret'")
    );
    let config = west.config(&east, "deletes", "", "") + &to_file;
    let log = || {
        std::fs::read_to_string(west.folder.path().join("log.jsonl.partial")).unwrap_or_default()
    };
    let bridge = west.bridge(&config);
    west.wait_until_sent(&east);
    wait_for("the first changes", || log().contains("both:"));
    bridge.stop();
    east.store("k", 100, "old");
    west.delete("k", 100);
    west.store("k", 100, "new");
    let _bridge = west.bridge(&config);
    wait_for("the deletes", || east.count("k", 100, "old") == 0);
    wait_for("the values", || log().matches("\"new\"").count() >= 100);
    assert!(!log().lines().any(|line| line.contains("\"key\":\"k") && line.contains("delete")));
}

#[test]
fn a_delete_is_repeated_for_databases_that_lag() {
    let (west, east) = (Site::start(1, &[]), Site::start(2, &[]));
    let _bridge = west.bridge(&west.config(&east, "deletes", "", ", repeat_after = 3"));
    east.connect().set("k", "old");
    west.ask("delete k");
    east.wait_for_value("k", None);
    east.connect().set("k", "old again");
    east.wait_for_value("k", None);
}

#[test]
fn the_newest_value_wins_with_its_flags_and_lifetime() {
    let (west, east) = (Site::start(1, &["-I", "4m"]), Site::start(2, &["-I", "2m"]));
    west.store("early", 100, "copied");
    let _bridges = west.connect_with(&east, "values");
    [&west, &east].iter().for_each(|site| site.gate.set_blocked(true));
    for (first, second, key) in [(&west, &east, "a"), (&east, &west, "b")] {
        first.connect().set(key, "old");
        first.connect().set(&format!("deleted-{key}"), "old");
        std::thread::sleep(millis(5));
        assert_eq!(second.ask(&format!("ms {key} 3 F7 T900\r\nnew")), "HD");
        second.ask(&format!("delete deleted-{key}"));
    }
    east.connect().set("too-large", "old");
    std::thread::sleep(millis(5));
    west.connect().set("large", noise(1, 1_500_000));
    west.connect().set("too-large", noise(2, 3_000_000));
    [&west, &east].iter().for_each(|site| site.gate.set_blocked(false));
    west.wait_until_sent(&east);
    east.wait_until_sent(&west);
    for (site, key) in [(&west, "a"), (&west, "b"), (&east, "a"), (&east, "b")] {
        assert_eq!(site.connect().get(key).as_deref(), Some("new"));
        assert_eq!(site.connect().get(&format!("deleted-{key}")), None);
        let reply = site.ask(&format!("mg {key} f t"));
        assert!(reply.starts_with("HD f7 t8") || reply.starts_with("HD f7 t90"), "{reply}");
    }
    assert_eq!(east.count("early", 100, "copied"), 100);
    assert!(east.connect().get_bytes("large") == Some(noise(1, 1_500_000)));
    assert_eq!(east.connect().get("too-large"), None);
    assert!(west.connect().get_bytes("too-large").is_some());
    assert_eq!(east.ask("touch a 0"), "TOUCHED");
    wait_for("the touch", || west.ask("mg a t") == "HD t-1");
}

#[test]
fn an_invalidation_removes_only_older_values() {
    let (west, east) = (Site::start(1, &[]), Site::start(2, &[]));
    let _bridges = west.connect_with(&east, "invalidations");
    east.gate.set_blocked(true);
    east.store("k", 100, "old");
    std::thread::sleep(millis(5));
    west.store("k", 100, "new");
    east.gate.set_blocked(false);
    west.wait_until_sent(&east);
    east.wait_until_sent(&west);
    assert_eq!([west.count("k", 100, "new"), east.count("k", 100, "old")], [100, 0]);
    assert_eq!(east.count("k", 100, "new"), 0);
}

#[test]
fn locks_and_flushes_stay_at_their_site() {
    for mode in ["deletes", "values", "invalidations"] {
        // In the east, `lock:west` is an ordinary key.
        let west = Site::start(1, &["--lock-prefix", "lock:"]);
        let east = Site::start(2, &["--lock-prefix", "lock:both"]);
        let _bridge = west.bridge(&west.config(&east, mode, "", ""));
        east.connect().set("lock:west", "plain");
        std::thread::sleep(millis(5));
        for (site, key) in [(&west, "lock:both"), (&east, "lock:both"), (&west, "lock:west")] {
            wait_for("the lock", || site.ask(&format!("add {key} 0 30 2\r\nme")) == "STORED");
        }
        west.wait_until_sent(&east);
        ["both", "west"]
            .iter()
            .for_each(|it| assert_eq!(west.ask(&format!("delete lock:{it}")), "DELETED"));
        east.connect().set("kept", "east");
        west.wait_until_sent(&east);
        assert_eq!(west.ask("flush_all"), "OK");
        west.wait_until_sent(&east);
        let values = east.connect().get_all(["lock:both", "lock:west", "kept"].map(String::from));
        assert_eq!(values, ["me", "plain", "east"].map(|it| Some(it.into())), "{mode}");
    }
}

#[test]
fn an_edge_receives_its_prefixes_through_the_hub() {
    let [hub, east, edge] = [1, 2, 3].map(|number| Site::start(number, &[]));
    let to_edge = example("sites.md", "The edge", "toml")
        .replace("west-a:12211", &hub.link_address())
        .replace("west.secret", "secret")
        .replace("edge:11211", &edge.gate.address());
    let (_hub, monitor) =
        hub.watched_bridge(&(to_edge + &hub.config(&east, "values", "", ", relay = true")));
    let _others = [&east, &edge].map(|site| site.bridge(&site.config(&hub, "values", "", "")));
    for (site, key) in
        [(&hub, "price:1"), (&east, "product:1"), (&east, "user:1"), (&edge, "price:2")]
    {
        site.connect().set(key, "1");
    }
    for key in ["price:1", "product:1", "price:2"] {
        [&hub, &east, &edge].iter().for_each(|site| site.wait_for_value(key, Some("1")));
    }
    hub.wait_for_value("user:1", Some("1"));
    east.ask("delete product:1");
    edge.wait_for_value("product:1", None);
    assert_eq!(edge.connect().get("user:1"), None);
    // Each value has arrived once: none has returned to its origin.
    wait_for("one write of each value", || {
        [&hub, &east, &edge].map(|site| site.stat_number("cmd_set")) == [4, 4, 3]
    });
    assert!(monitor.get("/health").unwrap().contains("\nedge: lag "));
}

#[test]
fn a_dry_run_prints_changes_and_leaves_no_spool() {
    let (west, east, folder) = (Site::start(1, &[]), Site::start(2, &[]), Directory::create());
    std::fs::copy(west.folder.path().join("secret"), folder.path().join("secret")).unwrap();
    west.connect().set("planned", "1");
    let config = west.config(&east, "values", "", "");
    Bridge::start_with(&folder, &config, &["run", "--dry-run"]).process.wait_for_log("planned");
    assert_eq!(east.connect().get("planned"), None);
    assert!(!folder.path().join("state/other.spool").exists());
}
