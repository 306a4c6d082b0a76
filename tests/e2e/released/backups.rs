//! The backups of every release are restored with all records.

use super::fixture::{Fixture, PastNode, RELEASES};

#[test]
fn full_and_incremental_backups_are_restored() {
    for (release, codec) in RELEASES.into_iter().flat_map(|name| [(name, ""), (name, "-lz4")]) {
        let fixture = Fixture::unpack(release, "backups");
        let [full, changes] =
            ["full", "changes"].map(|name| fixture.path(&format!("{name}{codec}")));

        let records = fixture.records("full.records");
        let node = PastNode::start(records.time, &["-t", "3"]);
        node.result(&["restore", &full]);
        records.assert_in(&node, &format!("{release}, full{codec}"));

        // Both incremental backups continue the uncompressed one.
        let records = fixture.records("changes.records");
        let flags = ["-t", "1", "--restore", &fixture.path("full"), "--restore", &changes];
        let node = PastNode::start(records.time, &flags);
        records.assert_in(&node, &format!("{release}, changes{codec}"));
    }
}
