//! `ringcache-bridge compare`.

use super::Site;
use crate::harness::{Bridge, millis};

fn compare(site: &Site, config: &str, flags: &[&str]) -> Bridge {
    Bridge::start_with(&site.folder, config, &[&["compare"], flags].concat())
}

#[test]
fn differences_are_found_and_repaired() {
    let (west, east) = (Site::start(1, &[]), Site::start(2, &[]));
    ["older", "deleted", "extra", "other"].iter().for_each(|it| east.store(it, 50, "east"));
    std::thread::sleep(millis(5));
    ["older", "missing"].iter().for_each(|it| west.store(it, 50, "west"));
    west.delete("deleted", 50);
    let prefixes = ", prefixes = ['older', 'deleted', 'extra', 'missing']";
    let config =
        west.pipeline("east", &[east.address().to_string()], prefixes, ", send = 'values'");
    compare(&west, &config, &[]).fails_with("100 keys are older, 0 newer and 50 missing");
    assert_eq!(east.count("older", 50, "east"), 50);
    let output = compare(&west, &config, &["--repair", "--prune"]).succeeds();
    assert!(output.contains("Repaired 150 keys") && output.contains("Removed 50 keys"), "{output}");
    assert_eq!(["older", "missing"].map(|it| east.count(it, 50, "west")), [50, 50]);
    assert_eq!(["deleted", "extra", "other"].map(|it| east.count(it, 50, "east")), [0, 0, 50]);
    compare(&west, &config, &[]).succeeds();
    east.connect().set("older1", "newer");
    compare(&west, &config, &["--repair"]).fails_with("run `compare --repair` at site 2");
    assert_eq!(east.connect().get("older1").as_deref(), Some("newer"));
}

#[test]
fn sites_that_fill_their_own_keys_agree_on_equal_values() {
    let (west, east) = (Site::start(1, &[]), Site::start(2, &[]));
    ["same", "stale"].iter().for_each(|it| east.store(it, 50, "1"));
    std::thread::sleep(millis(5));
    ["same", "own"].iter().for_each(|it| west.store(it, 50, "1"));
    west.store("stale", 50, "2");
    let config = west.config(&east, "deletes", "", "");
    compare(&west, &config, &[]).fails_with("50 keys are older, 0 newer and 0 missing");
    compare(&west, &config, &["--repair"]).succeeds();
    assert_eq!(["same", "stale", "own"].map(|it| east.count(it, 50, "1")), [50, 0, 0]);
}
