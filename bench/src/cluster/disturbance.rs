//! The faults that are injected into a cluster while clients use it.

use std::time::Duration;

use clap::ValueEnum;
use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::error::KitError;
use ringcache_test_support::network::VirtualNetwork;
use ringcache_test_support::server::Server;
use rustix::process::{Pid, Resource, Rlimit, Signal, prlimit};

use crate::client::{BlockingClient, unexpected_reply};
use crate::error::BenchError;
use crate::random::Random;
use crate::reply::ReplyPart;

/// A fault of one or two nodes. It ends before the cluster would abandon a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Disturbance {
    /// Kill a primary with SIGKILL, and start it again
    Kill,
    /// Kill a primary and the cluster's leader at the same time, and start them again
    KillBoth,
    /// Kill a replica with SIGKILL, and start it again
    KillReplica,
    /// Make all disk writes of the leader fail, and kill a primary meanwhile
    FullDisk,
    /// Set a primary's system clock a day forward or back, for up to 3 seconds
    ClockStep,
    /// Stop a primary with SIGTERM, and start it again
    Restart,
    /// Suspend a primary with SIGSTOP for up to 3 seconds
    Suspend,
    /// Cut a primary off from all other nodes for up to 3 seconds (root only)
    Cut,
    /// Drop all packets that a primary sends to other nodes (root only)
    Mute,
    /// Drop all packets that other nodes send to a primary (root only)
    Deafen,
    /// Drop a third of the packets that a primary sends to other nodes, in bursts of 30 ms (root
    /// only)
    Lossy,
}

impl Disturbance {
    /// Name on the command line.
    pub fn name(self) -> String {
        self.to_possible_value().expect("no disturbance is hidden").get_name().to_string()
    }

    /// Whether the nodes must have a network whose links can be cut.
    pub fn needs_network(self) -> bool {
        matches!(
            self,
            Disturbance::Cut | Disturbance::Mute | Disturbance::Deafen | Disturbance::Lossy
        )
    }

    /// Whether a replaced primary may still reply to clients. With `--without-majority serve`,
    /// these clients can read stale values.
    pub fn leaves_old_primary(self) -> bool {
        self.needs_network() || self == Disturbance::Suspend
    }

    /// Injects the fault into a random group, waits, and repairs it. Call this only from the main
    /// thread.
    pub fn apply(self, nodes: &mut Cluster, random: &mut Random) -> Result<(), BenchError> {
        let leader = nodes.leader()?;
        let groups = nodes.groups()?;
        // A group must not lose both of its nodes.
        let has_leader = |group: &Vec<usize>| group.contains(&leader);
        let groups: Vec<_> = groups
            .iter()
            .filter(|group| {
                !matches!(self, Disturbance::KillBoth | Disturbance::FullDisk) || !has_leader(group)
            })
            .collect();
        let group = groups[random.below(groups.len() as u32) as usize];
        let primary = group[0];
        let time = Duration::from_millis(u64::from(SHORTEST_MILLIS + random.below(RANGE_MILLIS)));
        match self {
            Disturbance::Kill => kill(nodes, &[primary], time),
            Disturbance::KillBoth => kill(nodes, &[primary, leader], time),
            Disturbance::KillReplica => kill(nodes, &group[1..], time),
            Disturbance::FullDisk => {
                limit_file_size(&nodes.nodes[leader], Some(0))?;
                kill(nodes, &[primary], time)?;
                limit_file_size(&nodes.nodes[leader], None)
            }
            Disturbance::ClockStep => {
                let seconds = [DAY_SECONDS, -DAY_SECONDS][random.below(2) as usize];
                step_clock(&nodes.nodes[primary], seconds)?;
                std::thread::sleep(time);
                step_clock(&nodes.nodes[primary], -seconds)
            }
            Disturbance::Restart => {
                nodes.nodes[primary].stop_with(Signal::TERM)?;
                Ok(nodes.nodes[primary].try_restart()?)
            }
            Disturbance::Suspend => {
                nodes.nodes[primary].set_suspended(true);
                std::thread::sleep(time);
                nodes.nodes[primary].set_suspended(false);
                Ok(())
            }
            Disturbance::Cut => {
                break_link(nodes, time, |network, works| network.set_connected(primary, works))
            }
            Disturbance::Mute => {
                break_link(nodes, time, |network, works| network.set_sending(primary, works))
            }
            Disturbance::Deafen => {
                break_link(nodes, time, |network, works| network.set_receiving(primary, works))
            }
            Disturbance::Lossy => {
                let bursts = time.as_millis() / (3 * BURST).as_millis();
                (0..bursts).try_for_each(|_| {
                    std::thread::sleep(2 * BURST);
                    break_link(nodes, BURST, |network, works| network.set_sending(primary, works))
                })
            }
        }
    }
}

/// Kills several nodes at the same moment, and starts them again after `time`.
pub fn kill(nodes: &mut Cluster, indexes: &[usize], time: Duration) -> Result<(), BenchError> {
    indexes.iter().for_each(|index| nodes.nodes[*index].signal("KILL"));
    std::thread::sleep(time);
    restart_all(nodes, indexes)
}

/// Restarts the killed nodes with these indexes.
pub fn restart_all(nodes: &mut Cluster, indexes: &[usize]) -> Result<(), BenchError> {
    for index in indexes {
        nodes.nodes[*index].kill();
        nodes.nodes[*index].try_restart()?;
    }
    Ok(())
}

/// Makes the node's file writes fail beyond `bytes`; `None` removes the limit. A voter file does
/// not grow, so this is harsher than a full disk.
fn limit_file_size(node: &Server, bytes: Option<u64>) -> Result<(), BenchError> {
    let (pid, limit) =
        (Pid::from_raw(node.pid().cast_signed()), Rlimit { current: bytes, maximum: None });
    prlimit(pid, Resource::Fsize, limit)
        .map(drop)
        .map_err(BenchError::os_error("cannot limit a node's files"))
}

/// Changes the system clock for this node only.
pub fn step_clock(node: &Server, seconds: i32) -> Result<(), BenchError> {
    let command = format!("debugtime w{seconds}\r\n");
    BlockingClient::connect(node.address())?.exchange(command.as_bytes(), 1, |part| match part {
        ReplyPart::Line(b"OK") => Ok(true),
        _ => Err(unexpected_reply("debugtime", part)),
    })
}

/// Breaks a link for `time`. `set` is called with false to break the link, and with true to repair
/// it.
pub fn break_link(
    nodes: &Cluster,
    time: Duration,
    set: impl Fn(&VirtualNetwork, bool) -> Result<(), KitError>,
) -> Result<(), BenchError> {
    let network = nodes.network.as_ref().expect("the disturbance needs a network");
    set(network, false)?;
    std::thread::sleep(time);
    Ok(set(network, true)?)
}

/// The cluster needs 500 ms to detect a failure, so it does not notice the shortest disturbances.
const SHORTEST_MILLIS: u32 = 100;
const RANGE_MILLIS: u32 = 2_900;
const BURST: Duration = Duration::from_millis(30);
const DAY_SECONDS: i32 = 86_400;
