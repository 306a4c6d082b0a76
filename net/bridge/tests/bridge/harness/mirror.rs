//! The kill scenario for brokers: cluster -> bridge -> broker -> bridge -> cluster.

use std::thread::JoinHandle;

use ringcache_test_support::server::Directory;

use super::rounds::{self, SemiSyncCluster};
use super::{Bridge, Scenario, campaign};

struct Mirror<'b> {
    source: SemiSyncCluster,
    publisher: Bridge,
    restart_broker: &'b mut dyn FnMut(),
    consumer: Bridge,
    target: SemiSyncCluster,
    primaries: [usize; 2],
    writer: Option<JoinHandle<()>>,
}

/// `to` and `from` are the settings of the broker as a target and as a source.
pub fn run(to: &str, from: &str, restart_broker: &mut dyn FnMut()) {
    let folder = Directory::create();
    let (source, target) = (SemiSyncCluster::start(&folder), SemiSyncCluster::start(&folder));
    let publishing =
        format!("[pipeline.out]\ntimeout = 4\n{}\nto = {{ {to} }}", source.as_source());
    let consuming =
        format!("[pipeline.in]\ntimeout = 4\nfrom = {{ {from} }}\n{}", target.0[0].as_target());
    campaign(&mut Mirror {
        source,
        publisher: Bridge::start(&folder, &publishing).running(),
        restart_broker,
        consumer: Bridge::start(&folder, &consuming).running(),
        target,
        primaries: [0; 2],
        writer: None,
    });
}

impl Scenario for Mirror<'_> {
    const VICTIMS: &'static [&'static str] =
        &["publisher", "consumer", "broker", "source node", "target node"];

    fn produce(&mut self, run: u64) {
        self.primaries = [self.source.wait_until_in_sync(), self.target.wait_until_in_sync()];
        self.writer = Some(rounds::write(self.source.0[0].port(), run, rounds::command));
    }

    fn kill(&mut self, victim: &str) {
        match victim {
            "publisher" => self.publisher.restart(),
            "consumer" => self.consumer.restart(),
            "broker" => (self.restart_broker)(),
            "source node" => self.source.0[self.primaries[0]].restart(),
            _ => self.target.0[self.primaries[1]].restart(),
        }
    }

    fn verify(&mut self, run: u64) {
        rounds::wait_for_round(&mut self.target.0[0].connect(), run);
        self.writer.take().unwrap().join().unwrap();
    }
}
