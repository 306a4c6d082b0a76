//! Backups in daily use: names, pruning, parts of a backup, and the ways in which clients connect.

use std::fs;

use ringcache_test_support::server::{Directory, Server};

use super::{backup_of, command, expect, files_in, fill, item_count, source_node};
use crate::harness::{Bridge, Node};

#[test]
fn pruning_keeps_the_newest_complete_backup_and_other_files() {
    let folder = Directory::create();
    let (node, all) = (source_node(&folder, &[]), folder.path().join("all"));
    fill(&node, "key", 100, 10);
    for (day, name) in ["a", "b", "c", "d"].into_iter().enumerate() {
        expect(&folder, &backup_of(&node, &format!("all/{name}")), 0, "is complete");
        let path = all.join(name).join("manifest.json");
        let mut json: serde_json::Value =
            serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        json["started_unix_seconds"] = (day * 86_400).into();
        fs::write(path, json.to_string()).unwrap();
    }
    fs::remove_file(&files_in(&all.join("d"))[1]).unwrap();
    std::os::unix::fs::symlink("c", all.join("latest")).unwrap();
    let note = folder.write("all/b/part-1.backup", "mine");
    let listed = command("list all").current_dir(folder.path()).output().unwrap().stdout;
    let listed = String::from_utf8(listed).unwrap();
    let states = Vec::from_iter(listed.lines().map(|line| line.split_whitespace().nth(1).unwrap()));
    assert_eq!(states, ["complete", "complete", "complete", "damaged"], "{listed}");

    expect(&folder, "prune all --keep 0", 2, "--keep");
    expect(&folder, "prune all/c --keep 1", 1, "has no backups");
    expect(&folder, "prune all --keep 1 --dry-run", 0, r#""a" would be deleted"#);
    expect(&folder, "verify all/a", 0, "is intact");
    expect(&folder, "prune all --keep 1", 0, "2 backups are kept");
    expect(&folder, "verify all/latest", 0, "is intact: 100 records");
    assert!(!all.join("a").exists() && files_in(&all.join("b")) == [note]);
    expect(&folder, &backup_of(&node, "all/{date}"), 0, "all/20");
}

#[test]
fn one_prefix_or_the_intact_parts_are_restored() {
    let folder = Directory::create();
    let old = source_node(&folder, &[]);
    let [first, second, third] = [(); 3].map(|()| Node::start(&folder, &[]));
    fill(&old, "key", 3000, 1000);
    expect(&folder, &backup_of(&old, "saved"), 0, "is complete");
    let restore = |node: &Node, flags| format!("restore saved --to {} {flags}", node.address());
    expect(&folder, &restore(&first, "--prefix other"), 1, "no key of saved has");
    expect(&folder, "verify saved --prefix other", 1, "no key of saved has");
    expect(&folder, &restore(&first, "--prefix key29 --prefix key7"), 0, "222 records stored");
    assert_eq!(item_count(&first), 222);
    let from = "from = { type = 'file', path = 'saved', format = 'backup', prefixes = ['key29'] }";
    let import = format!("[pipeline.import]\n{from}\n{}", second.as_target());
    Bridge::start(&folder, &import).succeeds();
    assert!(
        second.connect().get_bytes("key290").is_some() && second.connect().get("key7").is_none()
    );

    let part = files_in(&folder.path().join("saved")).pop().unwrap();
    let mut bytes = fs::read(&part).unwrap();
    let end = bytes.len() - 500;
    bytes[end] ^= 1;
    fs::write(&part, bytes).unwrap();
    let manifest = fs::read(folder.path().join("saved/manifest.json")).unwrap();
    let manifest: serde_json::Value = serde_json::from_slice(&manifest).unwrap();
    let lost = manifest["parts"].as_array().unwrap().last().unwrap()["records"].as_u64().unwrap();
    expect(&folder, &restore(&third, "--salvage"), 4, "parts were left out");
    assert_eq!(item_count(&third), 3000 - lost);
    fs::remove_file(part).unwrap();
    expect(&folder, "verify saved --salvage", 4, "backup is missing");
    Bridge::start(&folder, &import.replace(".import", ".again")).fails_with("backup is missing");
}

#[test]
fn a_restore_works_wherever_a_client_does() {
    let folder = Directory::create();
    let old = source_node(&folder, &[]);
    fill(&old, "key", 300, 10);
    expect(&folder, &backup_of(&old, "saved"), 0, "is complete");
    let restore = |to: &str, text| {
        expect(&folder, &format!("restore saved --to {to}"), 0, text);
        expect(&folder, &format!("verify saved --against {to}"), 0, "300 equal");
        expect(&folder, &format!("restore saved --to {to}"), 1, "the cache is not empty");
    };

    // As behind a forwarded port, the announced address belongs to another cache.
    let (home, bystander) = (Directory::create(), Node::start(&folder, &[]));
    let hidden = Node::cluster(&home, &["--advertise-client", &bystander.address().to_string()]);
    hidden[0].wait_until_announced(bystander.port());
    restore(&hidden[0].address().to_string(), "forwards all commands");
    assert_eq!(item_count(&bystander), 0);
    let merge = format!("restore saved --merge --to {}", hidden[0].address());
    expect(&folder, &merge, 1, "add --allow-evictions");
    Server::memcached(&[]).inspect(|it| restore(&it.address().to_string(), "300 records stored"));

    let (home, signed) =
        (Directory::create(), rcgen::generate_simple_self_signed(["localhost".into()]));
    let signed = signed.unwrap();
    let ca = home.write("cert.pem", signed.cert.pem());
    home.write_secret("key.pem", &signed.signing_key.serialize_pem());
    let named = Node::cluster(&home, &["-Z", "-o", "ssl_chain_cert=cert.pem,ssl_key=key.pem"]);
    restore(&format!("localhost:{} --ca {}", named[0].port(), ca.display()), "300 records stored");

    let users = folder.write_secret("users", "ada:right\n");
    let sasl = Server::ringcached_with_file("MEMCACHED_SASL_PWDB", &users, &["-S"]);
    expect(
        &folder,
        &format!("restore saved --to ada:wrong@{}", sasl.address()),
        1,
        "login refused",
    );
    let to = format!("ada:right@{}", sasl.address());
    restore(&to, "300 records stored");
    old.connect().set("key0", "changed");
    expect(&folder, &backup_of(&old, "later"), 0, "is complete");
    expect(&folder, &format!("verify later --against {to}"), 3, "1 different");
    let other = Node::start(&folder, &["-B", "binary"]);
    expect(
        &folder,
        &format!("verify later --against {to},{}", other.address()),
        1,
        "not nodes of one",
    );
}
