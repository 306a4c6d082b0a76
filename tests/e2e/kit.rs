//! Faults that are planted in a node's records, behind the back of the writers.

use ringcache_test_support::writers::client::OperationClient;
use ringcache_test_support::writers::ledger::ClientOperation::{Delete, Incr, Set, Touch};
use ringcache_test_support::writers::ledger::ModelState::{Absent, Present};
use ringcache_test_support::writers::records::{identify, is_counter, key};
use ringcache_test_support::writers::{WriterPlan, Writers};

use crate::server::Server;

#[test]
fn the_writers_report_each_planted_fault() {
    let node = Server::ringcached(&[]);
    let plan = WriterPlan { keys: 100, fills: true, ..WriterPlan::default() };
    let mut writers = Writers::start(plan, vec![node.address().clone()]);
    let mut client = OperationClient::connect(node.address()).unwrap();
    writers.await_changes(600);
    writers.redirect(Vec::new());
    writers.assert_intact(&node);
    let earlier = client.read(writers.keys()).unwrap();
    writers.redirect(vec![node.address().clone()]);
    writers.await_changes(600);
    writers.stop();

    let (mut planted, mut kinds) = (Vec::new(), [false; 6]);
    for ((number, now), (_, before)) in client.read(writers.keys()).unwrap().iter().zip(&earlier) {
        let [now, before] = [now, before].map(|it| identify(*number, it.as_ref()).unwrap());
        let (kind, operation) = match (before, now) {
            (_, Present { .. }) if is_counter(*number) => (0, Some(Incr(1_000_000))),
            (Present { stored, expires }, Absent) => (1, Some(Set(stored, expires))),
            (Present { stored, expires }, Present { stored: new, .. }) if stored != new => {
                (2, Some(Set(stored, expires)))
            }
            (_, Absent) => continue,
            (_, Present { expires: 1.., .. }) => (3, Some(Touch(2_000_000))),
            _ if number % 2 == 0 => (4, Some(Delete)),
            _ => (5, None),
        };
        match operation {
            Some(operation) => assert!(client.execute(*number, &[operation]).unwrap()),
            None => assert_eq!(node.ask(&format!("append {} 0 0 1\r\nx", key(*number))), "STORED"),
        }
        kinds[kind] = true;
        planted.push(key(*number));
    }
    assert_eq!(kinds, [true; 6]);
    let problems = writers.check(&node).unwrap().0.problems();
    let mut reported = Vec::from_iter(problems.iter().map(|it| it.split(' ').next().unwrap()));
    reported.sort_unstable();
    assert_eq!(reported, planted);
}
