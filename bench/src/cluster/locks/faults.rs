//! The faults of the row `locks`.

use std::time::Duration;

use clap::ValueEnum;
use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::network::VirtualNetwork;
use ringcache_test_support::wait::await_condition;
use rustix::process::Signal;

use crate::client::{BlockingClient, append_set, unexpected_reply};
use crate::cluster::disturbance::{break_link, kill, restart_all, step_clock};
use crate::cluster::random_moves::move_during;
use crate::error::BenchError;
use crate::random::Random;
use crate::reply::ReplyPart;

/// The memory of each node.
pub const MEMORY_MIB: usize = 8;
const HOUR_SECONDS: i32 = 3600;
const MOVE_TIME_MAX: Duration = Duration::from_secs(40);
/// Longer than a cluster waits for a group.
const GROUP_OUTAGE: Duration = Duration::from_millis(6500);

/// A fault of the group that has one of the locks, or of all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LockFault {
    /// Kill a primary with SIGKILL, and start it again
    Kill,
    /// Kill a primary and its replica, and start them again
    KillGroup,
    /// Kill all nodes, and start them again, perhaps with their clocks an hour off
    KillAll,
    /// Stop the cluster with its memory files, and start it again, perhaps with its clocks an hour
    /// off
    StopAll,
    /// Stop a primary with SIGTERM, and start it again
    Restart,
    /// Suspend a primary with SIGSTOP
    Suspend,
    /// Cut a primary off from the other nodes, in one direction or both; its clients still reach it
    Partition,
    /// Cut a replica off from its primary, and kill the primary before the cluster notices
    LinkKill,
    /// Move all slots from group to group, three times
    Move,
    /// Kill a primary or cut it off while slots move
    MoveFault,
    /// Drain a primary, and cancel the drain afterwards
    Drain,
    /// Set the system clock of each node an hour forward or back, and perhaps kill a primary
    Clock,
    /// Send `flush_all`, with and without a delay
    Flush,
    /// Write until the primaries have replaced their memory twice
    Memory,
}

impl LockFault {
    /// Name on the command line.
    pub fn name(self) -> String {
        self.to_possible_value().expect("no fault is hidden").get_name().to_string()
    }
}

/// One fault in progress. Use it only on the thread that has started the nodes.
pub struct LockIncident<'a> {
    nodes: &'a mut Cluster,
    random: &'a mut Random,
    /// The primary of the lock, and then its replicas.
    group: Vec<usize>,
    /// How long the fault lasts. The cluster does not notice the shortest ones.
    time: Duration,
}

impl<'a> LockIncident<'a> {
    /// Prepares a fault for the group that has `key`.
    pub fn new(
        nodes: &'a mut Cluster,
        key: &str,
        random: &'a mut Random,
    ) -> Result<Self, BenchError> {
        let primary = nodes.index_of(&nodes.nodes[0].admin.owner(key)?);
        let group = nodes.groups()?.into_iter().find(|it| primary.is_some_and(|p| it.contains(&p)));
        let group = group.ok_or_else(|| BenchError::Violation(format!("no group has {key}")))?;
        let time = Duration::from_millis(u64::from(100 + random.below(2_900)));
        Ok(Self { nodes, random, group, time })
    }

    /// Injects the fault, and repairs it. Clocks stay wrong, because a node follows a step forward
    /// only after a minute.
    pub fn cause(mut self, fault: LockFault) -> Result<(), BenchError> {
        let primary = self.group[0];
        match fault {
            LockFault::Kill => kill(self.nodes, &[primary], self.time),
            LockFault::KillGroup => {
                kill(self.nodes, &self.group, self.random.pick(&[self.time, GROUP_OUTAGE]))
            }
            LockFault::KillAll => {
                self.nodes.nodes.iter().for_each(|node| node.signal("KILL"));
                self.start_all()
            }
            LockFault::StopAll => self.stop_all(),
            LockFault::Restart => {
                self.nodes.nodes[primary].stop_with(Signal::TERM)?;
                Ok(self.nodes.nodes[primary].try_restart()?)
            }
            LockFault::Suspend => {
                self.nodes.nodes[primary].set_suspended(true);
                std::thread::sleep(self.time);
                self.nodes.nodes[primary].set_suspended(false);
                Ok(())
            }
            LockFault::Partition => cut_off(self.nodes, primary, 2 * self.time, self.random),
            LockFault::LinkKill => self.kill_behind_broken_link(),
            LockFault::Move => self.move_all_slots(),
            LockFault::MoveFault => {
                let Self { nodes, random, time, .. } = self;
                move_during(nodes, random.bits(), |nodes| match random.below(2) {
                    0 => kill(nodes, &[primary], time),
                    _ => cut_off(nodes, primary, time, random),
                })?;
                // Cancelling a move switches it off.
                let admin = &nodes.nodes[0].admin;
                Ok(await_condition(|| admin.set("balance", "on").err().map(|it| it.to_string()))?)
            }
            LockFault::Drain => {
                self.nodes.nodes[primary].admin.drain()?;
                Ok(self.nodes.nodes[primary].admin.cancel_drain()?)
            }
            LockFault::Clock => self.step_clocks(),
            LockFault::Flush => {
                self.flush("flush_all 1\r\n")?;
                std::thread::sleep(Duration::from_secs(2));
                self.flush("flush_all\r\n")
            }
            LockFault::Memory => self.fill_memory(),
        }
    }

    fn stop_all(&mut self) -> Result<(), BenchError> {
        // On a busy machine, the cluster may lack its majority for a moment and refuse.
        match self.nodes.nodes[self.group[0]].admin.stop_cluster() {
            Err(error) if error.to_string().contains("nothing was stopped") => {
                self.nodes.await_healthy()?;
                self.nodes.nodes[self.group[0]].admin.stop_cluster()
            }
            outcome => outcome,
        }?;
        let nodes = std::cell::RefCell::new(&mut self.nodes.nodes);
        await_condition(|| {
            let running = nodes.borrow_mut().iter_mut().position(|node| !node.has_failed());
            running.map(|index| format!("node{index} has not stopped"))
        })?;
        self.start_all()
    }

    fn start_all(&mut self) -> Result<(), BenchError> {
        let step = self.random.pick(&[0, -HOUR_SECONDS, HOUR_SECONDS]);
        self.nodes.nodes.iter_mut().for_each(|node| node.launch.clock_ahead += i64::from(step));
        let order = self.random.shuffled(0..self.nodes.nodes.len());
        restart_all(self.nodes, &order)
    }

    /// With `async`, the replica then lacks the newest grants, but still counts as in sync.
    fn kill_behind_broken_link(&mut self) -> Result<(), BenchError> {
        let link = [self.group[0], self.group[self.group.len() - 1]];
        let time = Duration::from_millis(u64::from(100 + self.random.below(300)));
        break_link(self.nodes, time, |network, works| {
            if works {
                self.nodes.nodes[link[0]].signal("KILL");
            }
            network.set_link(link, works)
        })?;
        kill(self.nodes, &link[..1], self.time)
    }

    fn move_all_slots(&mut self) -> Result<(), BenchError> {
        let (groups, admin) = (self.nodes.groups()?, &self.nodes.nodes[self.group[0]].admin);
        for group in self.random.shuffled(groups).iter().cycle().take(3) {
            admin.move_slots(0..=16383, &self.nodes.address(group[0]), MOVE_TIME_MAX)?;
        }
        Ok(admin.unpin()?)
    }

    fn step_clocks(&mut self) -> Result<(), BenchError> {
        for node in &mut self.nodes.nodes {
            let step = self.random.pick(&[-HOUR_SECONDS, HOUR_SECONDS]);
            step_clock(node, step)?;
            node.launch.clock_ahead += i64::from(step);
        }
        std::thread::sleep(self.time / 3);
        match self.random.below(2) {
            0 => kill(self.nodes, &self.group[..1], self.time),
            _ => Ok(()),
        }
    }

    /// A flush is refused while slots move, so this repeats it.
    fn flush(&mut self, command: &str) -> Result<(), BenchError> {
        let target = self.random.pick(&Vec::from_iter(&self.nodes.nodes)).address();
        let flush = || {
            BlockingClient::connect(target)?.exchange(command.as_bytes(), 1, |part| match part {
                ReplyPart::Line(b"OK") => Ok(true),
                _ => Err(unexpected_reply("flush_all", part)),
            })
        };
        Ok(await_condition(|| flush().err().map(|error| error.to_string()))?)
    }

    fn fill_memory(&mut self) -> Result<(), BenchError> {
        const VALUE_BYTES: usize = 16 << 10;
        const BATCH: usize = 16;
        let mut client = BlockingClient::connect(self.nodes.nodes[self.group[0]].address())?;
        let evictions = client.stat("evictions")?;
        let (name, bytes) =
            (self.random.bits(), self.nodes.groups()?.len() * 2 * (MEMORY_MIB << 20));
        for batch in 0..bytes / (BATCH * VALUE_BYTES) {
            let mut requests = Vec::new();
            for index in 0..BATCH {
                let key = format!("fill:{name}:{batch}:{index}");
                append_set(&mut requests, key.as_bytes(), 0, &[b'x'; VALUE_BYTES]);
            }
            client.exchange(&requests, BATCH, |_| Ok(true))?;
            std::thread::sleep(Duration::from_millis(10));
        }
        if client.stat("evictions")? == evictions {
            return Err(BenchError::InvalidRound("the writes have evicted nothing".to_string()));
        }
        // A drain refuses to move records to full nodes.
        self.flush("flush_all\r\n")
    }
}

fn cut_off(
    nodes: &Cluster,
    node: usize,
    time: Duration,
    random: &mut Random,
) -> Result<(), BenchError> {
    let ways =
        [VirtualNetwork::set_connected, VirtualNetwork::set_sending, VirtualNetwork::set_receiving];
    let set = random.pick(&ways);
    break_link(nodes, time, |network, works| set(network, node, works))
}
