//! Injects a fault, waits, and repairs it.

use std::cell::RefCell;
use std::thread::sleep;
use std::time::Duration;

use rustix::process::{Pid, Resource, Rlimit, Signal, prlimit};

use super::{Fault, move_during};
use crate::cluster::Cluster;
use crate::error::KitError;
use crate::network::VirtualNetwork;
use crate::random::Random;
use crate::server::{Connection, Server};
use crate::wait::await_condition;
use crate::writers::client::OperationClient;

const HOUR_SECONDS: i64 = 3600;
const MOVE_TIME_MAX: Duration = Duration::from_secs(40);
/// Longer than a cluster waits for a group.
const GROUP_OUTAGE: Duration = Duration::from_millis(6500);
const BURST: Duration = Duration::from_millis(30);

/// Breaks or repairs the links of one node.
type LinkSwitch = fn(&VirtualNetwork, usize, bool) -> Result<(), KitError>;

/// One fault in progress. Use it only on the thread that has started the nodes, because they end
/// with that thread.
pub struct Incident<'a> {
    nodes: &'a mut Cluster,
    fault: Fault,
    random: Random,
    /// The primary, and then its replicas.
    group: Vec<usize>,
    /// How long the fault lasts. The cluster needs 500 ms to detect it, so it misses short ones.
    time: Duration,
}

impl<'a> Incident<'a> {
    /// Prepares a fault of one of the groups that `is_allowed` accepts. The seed chooses the group
    /// and the duration.
    pub fn new(
        nodes: &'a mut Cluster,
        fault: Fault,
        seed: u64,
        is_allowed: impl Fn(&[usize]) -> bool,
    ) -> Result<Self, KitError> {
        let (mut groups, mut random) = (nodes.groups()?, Random(seed));
        // A group must not lose both of its nodes.
        let hits_leader = matches!(fault, Fault::KillBoth | Fault::FullDisk);
        let leader = hits_leader.then(|| nodes.leader()).transpose()?;
        groups.retain(|group| is_allowed(group) && leader.is_none_or(|it| !group.contains(&it)));
        if groups.is_empty() {
            return Err(KitError::Violation(format!("no group is fit for {}", fault.name())));
        }
        let group = random.pick(&groups).clone();
        let time = Duration::from_millis(100 + random.below(2_900));
        Ok(Self { nodes, fault, random, group, time })
    }

    /// The group's primary.
    pub fn primary(&self) -> usize {
        self.group[0]
    }

    /// Injects the fault, and repairs it. Clocks that are an hour off stay so, because a node
    /// follows a step forward only after a minute.
    pub fn cause(mut self) -> Result<(), KitError> {
        let (primary, time) = (self.primary(), self.time);
        match self.fault {
            Fault::Kill => kill(self.nodes, &[primary], time),
            Fault::KillBoth => {
                let leader = self.nodes.leader()?;
                kill(self.nodes, &[primary, leader], time)
            }
            Fault::KillReplica => kill(self.nodes, &self.group[1..], time),
            Fault::KillGroup => {
                kill(self.nodes, &self.group, *self.random.pick(&[time, GROUP_OUTAGE]))
            }
            Fault::KillAll => {
                self.nodes.nodes.iter().for_each(|node| node.signal("KILL"));
                self.start_all()
            }
            Fault::StopAll => self.stop_all(),
            Fault::Restart => {
                self.nodes.nodes[primary].stop_with(Signal::TERM)?;
                self.nodes.nodes[primary].try_restart()
            }
            Fault::Suspend => {
                self.nodes.nodes[primary].set_suspended(true);
                sleep(time);
                self.nodes.nodes[primary].set_suspended(false);
                Ok(())
            }
            Fault::FullDisk => {
                let leader = self.nodes.leader()?;
                limit_file_size(self.nodes.node(leader), Some(0))?;
                kill(self.nodes, &[primary], time)?;
                limit_file_size(self.nodes.node(leader), None)
            }
            Fault::ClockStep => {
                let seconds = self.random.pick(&[24, -24]) * HOUR_SECONDS;
                step_clock(self.nodes.node(primary), seconds)?;
                sleep(time);
                step_clock(self.nodes.node(primary), -seconds)
            }
            Fault::Clock => self.step_clocks(),
            Fault::Cut => cut_off(self.nodes, primary, time, VirtualNetwork::set_connected),
            Fault::Mute => cut_off(self.nodes, primary, time, VirtualNetwork::set_sending),
            Fault::Deafen => cut_off(self.nodes, primary, time, VirtualNetwork::set_receiving),
            Fault::Lossy => (0..time.as_millis() / (3 * BURST).as_millis()).try_for_each(|_| {
                sleep(2 * BURST);
                cut_off(self.nodes, primary, BURST, VirtualNetwork::set_sending)
            }),
            Fault::Partition => cut_off(self.nodes, primary, 2 * time, any_way(&mut self.random)),
            Fault::LinkKill => self.kill_behind_broken_link(),
            Fault::Move => self.move_all_slots(),
            Fault::MoveFault => self.fail_during_moves(),
            Fault::Drain => {
                self.nodes.node(primary).admin.drain()?;
                self.nodes.node(primary).admin.cancel_drain()
            }
            Fault::Flush => {
                self.flush("flush_all 1")?;
                sleep(Duration::from_secs(2));
                self.flush("flush_all")
            }
            Fault::Memory => self.fill_memory(),
        }
    }

    fn stop_all(&mut self) -> Result<(), KitError> {
        let admin = &self.nodes.node(self.primary()).admin;
        // On a busy machine, the cluster may lack its majority for a moment and refuse.
        match admin.stop_cluster() {
            Err(error) if error.to_string().contains("nothing was stopped") => {
                self.nodes.await_healthy()?;
                admin.stop_cluster()
            }
            outcome => outcome,
        }?;
        let nodes = RefCell::new(&mut self.nodes.nodes);
        await_condition(|| {
            let running = nodes.borrow_mut().iter_mut().position(|node| !node.has_failed());
            running.map(|index| format!("node{index} has not stopped"))
        })?;
        self.start_all()
    }

    fn start_all(&mut self) -> Result<(), KitError> {
        let step = *self.random.pick(&[0, -HOUR_SECONDS, HOUR_SECONDS]);
        self.nodes.nodes.iter_mut().for_each(|node| node.launch.clock_ahead += step);
        let order = self.random.shuffled(0..self.nodes.nodes.len());
        restart_all(self.nodes, &order)
    }

    /// With `async`, the replica then lacks the newest writes, but still counts as in sync.
    fn kill_behind_broken_link(&mut self) -> Result<(), KitError> {
        let link = [self.primary(), self.group[self.group.len() - 1]];
        network(self.nodes).set_link(link, false)?;
        sleep(Duration::from_millis(100 + self.random.below(300)));
        self.nodes.node(link[0]).signal("KILL");
        network(self.nodes).set_link(link, true)?;
        kill(self.nodes, &link[..1], self.time)
    }

    fn move_all_slots(&mut self) -> Result<(), KitError> {
        let (groups, admin) = (self.nodes.groups()?, &self.nodes.node(self.primary()).admin);
        for group in self.random.shuffled(groups).iter().cycle().take(3) {
            admin.move_slots(0..=16383, &self.nodes.address(group[0]), MOVE_TIME_MAX)?;
        }
        admin.unpin()
    }

    fn fail_during_moves(&mut self) -> Result<(), KitError> {
        let (primary, time, random) = (self.primary(), self.time, &mut self.random);
        move_during(self.nodes, random.next(), |nodes| match random.one_in(2) {
            true => kill(nodes, &[primary], time),
            false => cut_off(nodes, primary, time, any_way(random)),
        })?;
        // Cancelling a move switches it off.
        let admin = &self.nodes.node(0).admin;
        await_condition(|| admin.set("balance", "on").err().map(|it| it.to_string()))
    }

    fn step_clocks(&mut self) -> Result<(), KitError> {
        for node in &mut self.nodes.nodes {
            let step = *self.random.pick(&[-HOUR_SECONDS, HOUR_SECONDS]);
            step_clock(node, step)?;
            node.launch.clock_ahead += step;
        }
        sleep(self.time / 3);
        if self.random.one_in(2) { kill(self.nodes, &self.group[..1], self.time) } else { Ok(()) }
    }

    /// A flush is refused while slots move, so this repeats it.
    fn flush(&mut self, command: &str) -> Result<(), KitError> {
        let node = self.random.pick(&self.nodes.nodes);
        await_condition(|| order(node, command).err().map(|error| error.to_string()))
    }

    fn fill_memory(&mut self) -> Result<(), KitError> {
        const VALUE_BYTES: u64 = 16 << 10;
        let address = self.nodes.node(self.primary()).address();
        let (mut client, mut stats) =
            (Connection::open(address)?, OperationClient::connect(address)?);
        let evictions = stats.stat("evictions")?;
        let bytes = 2 * self.nodes.groups()?.len() as u64 * stats.stat("limit_maxbytes")?;
        let (name, value) = (self.random.next(), "x".repeat(VALUE_BYTES as usize));
        for index in 0..bytes / VALUE_BYTES {
            client.try_ask(&format!("set fill:{name}:{index} 0 0 {VALUE_BYTES}\r\n{value}"))?;
            if index % 16 == 0 {
                sleep(Duration::from_millis(10));
            }
        }
        if stats.stat("evictions")? == evictions {
            return Err(KitError::Failed("the writes have evicted nothing".to_owned()));
        }
        // A drain refuses to move records to full nodes.
        self.flush("flush_all")
    }
}

/// Kills several nodes at the same moment, and starts them again after `time`.
fn kill(nodes: &mut Cluster, indexes: &[usize], time: Duration) -> Result<(), KitError> {
    indexes.iter().for_each(|index| nodes.node(*index).signal("KILL"));
    sleep(time);
    restart_all(nodes, indexes)
}

/// Restarts the killed nodes with these indexes.
pub fn restart_all(nodes: &mut Cluster, indexes: &[usize]) -> Result<(), KitError> {
    indexes.iter().try_for_each(|index| {
        nodes.kill(*index);
        nodes.nodes[*index].try_restart()
    })
}

/// Makes the node's file writes fail beyond `bytes`; `None` removes the limit. A voter file does
/// not grow, so this is harsher than a full disk.
fn limit_file_size(node: &Server, bytes: Option<u64>) -> Result<(), KitError> {
    let limit = Rlimit { current: bytes, maximum: None };
    let limited = prlimit(Pid::from_raw(node.pid().cast_signed()), Resource::Fsize, limit);
    limited.map(drop).map_err(KitError::because("cannot limit a node's files"))
}

/// Changes the system clock for this node only.
fn step_clock(node: &Server, seconds: i64) -> Result<(), KitError> {
    order(node, &format!("debugtime w{seconds}"))
}

/// Sends a command whose reply must be `OK`.
fn order(node: &Server, command: &str) -> Result<(), KitError> {
    match Connection::open(node.address())?.try_ask(command)?.as_str() {
        "OK" => Ok(()),
        reply => Err(KitError::Failed(format!("the reply to `{command}` is {reply:?}"))),
    }
}

fn network(nodes: &Cluster) -> &VirtualNetwork {
    nodes.network.as_ref().expect("the fault needs a network")
}

fn any_way(random: &mut Random) -> LinkSwitch {
    use VirtualNetwork as Network;
    let ways: [LinkSwitch; 3] =
        [Network::set_connected, Network::set_sending, Network::set_receiving];
    *random.pick(&ways)
}

fn cut_off(nodes: &Cluster, node: usize, time: Duration, set: LinkSwitch) -> Result<(), KitError> {
    set(network(nodes), node, false)?;
    sleep(time);
    set(network(nodes), node, true)
}
