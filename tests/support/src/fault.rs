//! The faults of a [`Cluster`](crate::cluster::Cluster), for all campaigns.

mod incident;
mod moves;

pub use incident::{Incident, restart_all};
pub use moves::move_during;

macro_rules! faults {
    ($($variant:ident $name:literal $text:literal;)*) => {
        /// A fault of one group, or of all nodes. [`Incident::cause`] injects and repairs it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Fault { $(#[doc = $text] $variant),* }

        impl Fault {
            /// Its name on a command line.
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),* }
            }

            /// Its description for `--help`.
            pub fn description(self) -> &'static str {
                match self { $(Self::$variant => $text),* }
            }
        }
    };
}

faults! {
    Kill "kill" "Kill a primary with SIGKILL, and start it again";
    KillBoth "kill-both"
        "Kill a primary and the cluster's leader at the same time, and start them again";
    KillReplica "kill-replica" "Kill a replica with SIGKILL, and start it again";
    KillGroup "kill-group" "Kill a primary and its replica, and start them again";
    KillAll "kill-all"
        "Kill all nodes, and start them again, perhaps with their clocks an hour off";
    StopAll "stop-all"
        "Stop the cluster with its memory files, and start it again, perhaps with its clocks an \
        hour off";
    Restart "restart" "Stop a primary with SIGTERM, and start it again";
    Suspend "suspend" "Suspend a primary with SIGSTOP for up to 3 seconds";
    FullDisk "full-disk" "Make all disk writes of the leader fail, and kill a primary meanwhile";
    ClockStep "clock-step"
        "Set a primary's system clock a day forward or back, for up to 3 seconds";
    Clock "clock"
        "Set the system clock of each node an hour forward or back, and perhaps kill a primary";
    Cut "cut" "Cut a primary off from all other nodes for up to 3 seconds (root only)";
    Mute "mute" "Drop all packets that a primary sends to other nodes (root only)";
    Deafen "deafen" "Drop all packets that other nodes send to a primary (root only)";
    Lossy "lossy"
        "Drop a third of the packets that a primary sends to other nodes, in bursts of 30 ms (root \
        only)";
    Partition "partition"
        "Cut a primary off from the other nodes, in one direction or both; its clients still reach \
        it";
    LinkKill "link-kill"
        "Cut a replica off from its primary, and kill the primary before the cluster notices";
    Move "move" "Move all slots from group to group, three times";
    MoveFault "move-fault" "Kill a primary or cut it off while slots move";
    Drain "drain" "Drain a primary, and cancel the drain afterwards";
    Flush "flush" "Send `flush_all`, with and without a delay";
    Memory "memory" "Write until the primaries have replaced their memory twice";
}

impl Fault {
    /// The faults that must lose no write that `semi-sync` has acknowledged. They end before the
    /// cluster would abandon a group.
    pub const LOSSLESS: &[Self] = {
        use Fault::*;
        &[
            Kill,
            KillBoth,
            KillReplica,
            FullDisk,
            ClockStep,
            Restart,
            Suspend,
            Cut,
            Mute,
            Deafen,
            Lossy,
        ]
    };

    /// The faults that test the owners and tokens of locks.
    pub const OF_LOCKS: &[Self] = {
        use Fault::*;
        &[
            Kill, KillGroup, KillAll, StopAll, Restart, Suspend, Partition, LinkKill, Move,
            MoveFault, Drain, Clock, Flush, Memory,
        ]
    };

    /// Whether the nodes must have a network whose links can be cut.
    pub fn needs_network(self) -> bool {
        use Fault::*;
        matches!(self, Cut | Mute | Deafen | Lossy | Partition | LinkKill | MoveFault)
    }

    /// Whether a replaced primary may still reply to clients. With `--without-majority serve`,
    /// these clients can read stale values.
    pub fn leaves_old_primary(self) -> bool {
        self.needs_network()
    }
}
