//! No released flag, setting, metric, route or exported field of the bridge disappears.

use std::fs;

use ringcache_test_support::server::Directory;

use super::list::NameList;
use super::released;
use crate::harness::{Bridge, Monitor, Node};

#[test]
fn no_name_of_the_bridge_disappears() {
    let mut list = NameList::read("bridge.txt");
    list.add_command_line("ringcache-bridge", &Bridge::program());

    let (folder, monitor) = (Directory::create(), Monitor::new());
    let node = Node::start(&folder, &[]);
    let to = "to = { type = 'file', path = 'changes.jsonl', append = true }";
    let config = monitor.serving(&format!("[pipeline.p]\n{}\n{to}", node.as_source("")));
    let _bridge = Bridge::start(&folder, &config).running();
    let mut client = node.connect();
    list.await_all("exported change", |list| {
        // Both the key and the value are not UTF-8.
        client.send(b"ms /w== 1 b T600\r\n\xff\r\n");
        assert_eq!(client.receive_line(), "HD");
        client.set("key", "value");
        client.set("deleted", "value");
        assert_eq!(client.ask("md deleted"), "HD");
        let changes = fs::read_to_string(folder.path().join("changes.jsonl"));
        list.add_json("exported change", &changes.unwrap_or_default());
    });
    list.await_all("/metrics", |list| {
        list.add_metrics("/metrics", &monitor.get("/metrics").unwrap_or_default());
    });
    for path in list.missing("HTTP").into_iter().chain(["/health", "/metrics"].map(String::from)) {
        if monitor.get(&path).is_some() {
            list.add("HTTP", &path);
        }
    }
    let status = "ringctl status with a subscriber";
    list.await_all(status, |list| list.add_json(status, &node.control(&["status", "--json"])));
    list.finish();
}

/// What the bridge says about a configuration with this line. The name of the pipeline is invalid,
/// which is checked after all settings, so that nothing is opened.
fn complaint_about(folder: &Directory, line: &str) -> String {
    let (name, _) = line.split_once(' ').unwrap();
    let ends = [
        ("from", "from = { type = 'file', path = 'a' }"),
        ("to", "to = { type = 'file', path = 'b' }"),
    ];
    let others = ends.iter().filter(|(end, _)| *end != name).map(|(_, line)| format!("{line}\n"));
    let pipeline = format!("[pipeline.'?']\n{}", others.collect::<String>());
    let config = match line.strip_prefix("top: ") {
        Some(setting) => format!("{setting}\n{pipeline}"),
        None => pipeline + line,
    };
    let output = Bridge::command().arg("check").arg(folder.write("bridge.toml", config)).output();
    String::from_utf8(output.unwrap().stderr).unwrap()
}

#[test]
fn no_setting_disappears() {
    let (folder, accepted) = (Directory::create(), "use only letters");
    let list = fs::read_to_string(released("names/bridge-settings.txt")).unwrap();
    assert!(list.lines().count() > 20);
    for line in list.lines() {
        let complaint = complaint_about(&folder, line);
        assert!(complaint.contains(accepted), "{line}: {complaint}");
        // A setting that is merely ignored would pass too.
        let unknown = match line.contains('{') {
            true => line.replacen('{', "{ no_such_setting = 1,", 1),
            false => format!("{line}\nno_such_setting = 1"),
        };
        assert!(!complaint_about(&folder, &unknown).contains(accepted), "{unknown}");
    }
}
