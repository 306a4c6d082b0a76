//! `ringctl` on a pseudo-terminal, which `script` provides: short answers, keys as text, and no
//! control characters from outside. Pipes get all fields.

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::records::await_complete_copy;
use ringcache_test_support::terminal::Terminal;
use ringcache_test_support::text;
use serde_json::Value;

use crate::server::{Directory, Server};
use crate::wait::await_value;

/// Sets the title of the window, and starts a control sequence with a character outside ASCII.
const CONTROLS: &str = "\x1b]0;title\x07\u{9b}2J";
const SHOWN_CONTROLS: &str = r"\x1b]0;title\x07\xc2\x9b2J";

#[test]
fn a_single_node_answers_in_sentences_and_pipes_get_all_fields() {
    let Some(terminal) = Terminal::open() else { return };
    let (node, directory) = (Server::ringcached(&[]), Directory::create());
    assert_eq!(node.connect().ask("set k 0 0 1\r\nx"), "STORED");
    assert!(terminal.expect(&node, &["status"], "healthy: ").contains(" of 64.0 MiB"));
    terminal.expect(&node, &["status", "--json"], "{\"");
    let file = format!("{}/é{CONTROLS}", directory.path().display());
    let answer = terminal.expect(&node, &["backup", &file], "Backed up 1 record to /");
    assert!(answer.contains(&format!("/é{SHOWN_CONTROLS}")), "{answer}");
    terminal.expect(&Server::ringcached(&[]), &["restore", &file], "Restored 1 record from /");
    assert!(terminal.expect(&node, &["status"], "healthy: ").contains("last backup"));
    terminal.expect(&node, &["status", "--json"], "{\"");
    let piped = text(&node.ringctl(&["status"]).stdout);
    assert!(piped.contains("last_backup.path") && piped.contains(SHOWN_CONTROLS), "{piped:?}");
}

#[test]
fn keys_are_text_and_are_accepted_as_they_are_printed() {
    let Some(terminal) = Terminal::open() else { return };
    let (node, key) = (Server::ringcached(&[]), format!("größe:{CONTROLS}"));
    let (shown, piped) =
        (format!("größe:{SHOWN_CONTROLS}"), format!(r"gr\xc3\xb6\xc3\x9fe:{SHOWN_CONTROLS}"));
    assert_eq!(node.connect().ask(&format!("set {key} 0 0 1\r\nx")), "STORED");
    for form in [&key, &shown, &piped] {
        terminal.expect(&node, &["explain-miss", form], &format!("{shown} is in the cache"));
        assert!(terminal.expect(&node, &["keys", "--prefix", form], " ").ends_with(&shown));
    }
    assert!(text(&node.ringctl(&["keys"]).stdout).contains(&piped));
    for arguments in [&["hot"][..], &["top", "--once"]] {
        let under_load = || {
            let mut client = node.connect();
            (0..50).for_each(|_| drop(client.ask(&format!("mg {key}"))));
            terminal.run("", &node, arguments).1
        };
        await_value(under_load, |screen| screen.contains(&shown));
    }
}

#[test]
fn help_works_and_errors_echo_no_control_characters() {
    let Some(terminal) = Terminal::open() else { return };
    let node = Server::ringcached(&[]);
    for (arguments, code, part) in [
        (&["help"][..], 0, "Commands:"),
        (&["help", "backup"], 0, "--since"),
        (&["help", "cluster", "drain"], 0, "--dry-run"),
        (&["help", CONTROLS], 2, SHOWN_CONTROLS),
        (&["keys", "--limit", CONTROLS], 2, SHOWN_CONTROLS),
        (&["restore", CONTROLS], 1, SHOWN_CONTROLS),
    ] {
        let (exit, screen) = terminal.run("", &node, arguments);
        assert!(exit == code && screen.contains(part), "{arguments:?}, code {exit}: {screen}");
    }
}

#[test]
fn watch_repeats_the_short_status() {
    let Some(terminal) = Terminal::open() else { return };
    let (node, arguments) = (Server::ringcached(&[]), ["watch", "--every", "0.1"]);
    let watch = || terminal.run("timeout --foreground 0.5", &node, &arguments).1;
    await_value(watch, |screen| screen.matches("healthy: ").count() >= 2);
}

#[test]
fn a_replica_names_the_next_step_when_its_primary_fails() {
    let Some(terminal) = Terminal::open() else { return };
    let primary = Server::primary(&["-t", "2"]);
    terminal.expect(&primary, &["status"], "exposed: ");
    let replica = Server::replica_of(primary.replication_port(), &[]);
    assert_eq!(primary.ask("set k 0 0 1\r\nx"), "STORED");
    await_complete_copy(&primary, &replica);
    terminal.await_status(&primary, "healthy: This primary has 1 replica.");
    terminal.expect(&replica, &["verify", "--with", "localhost"], "Equal: ");
    terminal.expect(&replica, &["replicate", "localhost"], "This node is a replica of 127.");
    terminal.await_status(&replica, "healthy: ");
    drop(primary);
    assert!(terminal.await_status(&replica, "degraded: ").contains(" promote`"));
    terminal.expect(&replica, &["promote", "--force"], "Promoted: ");
}

#[test]
fn a_cluster_accepts_any_form_of_keys_and_names() {
    let Some(terminal) = Terminal::open() else { return };
    // One node is a spare, which is drained much sooner than a node with slots.
    let mut nodes = Cluster::formed(3, &["--replicas", "1"]);
    let node = nodes.node(0);
    terminal.await_status(node, "exposed: All keys are served.");
    let json = |arguments: &[&str]| -> Value {
        serde_json::from_slice(&node.ringctl(&[&["--json"], arguments].concat()).stdout)
            .expect("JSON")
    };
    for key in ["größe", r"gr\xc3\xb6\xc3\x9fe", r"a\xff", r"\x5cx41", CONTROLS] {
        let slot = await_value(|| json(&["explain-miss", key])["slot"].clone(), Value::is_u64);
        let explained = json(&["cluster", "explain", key]);
        assert_eq!((&explained["slot"], explained["key"].as_str()), (&slot, Some(key)));
    }
    terminal.expect(node, &["cluster", "explain", r"gr\xc3\xb6\xc3\x9fe"], "größe belongs to 127.");
    terminal.expect(node, &["cluster", "explain", CONTROLS], SHOWN_CONTROLS);
    assert!(text(&node.ringctl(&["cluster", "explain", CONTROLS]).stdout).contains(SHOWN_CONTROLS));
    terminal.expect(node, &["cluster", "set", "move-rate", "50"], "Set move-rate to 50 MB/s");
    let find = |field: &str, value: Value| {
        let members = json(&["cluster", "status"])["nodes"].clone();
        let member = members.as_array().into_iter().flatten().find(|it| it[field] == value);
        member.expect("there is such a node").clone()
    };
    let by_client_port = format!("localhost:{}", find("role", "primary".into())["client_port"]);
    terminal.expect(node, &["cluster", "move", "5", &by_client_port], "Moved: ");
    let (code, screen) = terminal.run("", node, &["cluster", "drain", "localhost"]);
    assert!(code == 1 && screen.contains("does not name one node; it fits 127."), "{screen}");
    let spare = find("role", "spare".into())["address"].take();
    let name = spare.as_str().expect("an address").replace("127.0.0.1", "localhost");
    terminal.expect(node, &["cluster", "drain", &name], &format!("Drained: {name} "));
    assert_eq!(find("is_drained", true.into())["address"], spare);
    (1..3).for_each(|at| nodes.kill(at));
    let screen = await_value(
        || terminal.run("", nodes.node(0), &["status"]).1,
        |screen| screen.starts_with("failing: ") || screen.starts_with("degraded: "),
    );
    assert!(screen.contains(" cluster status`"), "{screen}");
}
