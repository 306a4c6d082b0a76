//! The files of `ringctl secret` keep their secrets, and the seed that decides the slots of keys.

use ringcache_replication::secrets::Secrets;

use super::fixture::{Fixture, RELEASES};

#[test]
fn each_step_of_a_replacement_is_read_whole() {
    let fixture = Fixture::unpack(RELEASES[4], "secrets");
    let [old, both, new, proxy] =
        ["old", "both", "new", "proxy"].map(|it| Secrets::parse(&fixture.read(it)).expect(it));
    assert_eq!(both.keys(), [old.keys(), new.keys()].concat());
    assert!(proxy == new.for_proxies() && proxy.seed() == old.seed());
}
