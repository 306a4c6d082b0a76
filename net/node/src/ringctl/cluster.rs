//! `ringctl cluster`: its arguments. `tables` formats the results, and `wait` and `leave` poll.

pub mod consent;
mod leave;
pub mod operator;
mod retire;
mod stateful_set;
mod tables;
pub mod wait;

use clap::Subcommand;
use ringcache_cluster::limits::SLOTS;
use ringcache_cluster::status::WarmingStatus;
use ringcache_monitor::admin::{AdminRequest, MoveOptions};

use crate::error::RequestError;
use crate::printer::Printer;
use crate::{Slots, keys};
pub use tables::{columns, end_of_wait, plan_with_summary_first, table, warming};

/// The commands about a whole cluster.
#[derive(Subcommand)]
pub enum ClusterCommand {
    /// Show health, problems, nodes and settings; exit code 4 if degraded, 5 if keys fail
    Status,
    /// Return when the next node may be restarted
    Wait {
        /// Fail if the cluster is not ready after this time
        #[arg(long, default_value_t = 600, value_name = "SECONDS")]
        timeout: u32,
    },
    /// Hand this node's records over, and return when it may be stopped; for a stop hook
    Leave(leave::LeaveArgs),
    /// Make all nodes save their records (-e) and exit; exit code 1 unless all have done so
    Stop {
        /// Stop even if nodes lack -e, are down or do not answer
        #[arg(long)]
        force: bool,
    },
    /// Show which node serves a key
    Explain {
        /// The key; \xNN is any byte
        #[arg(value_parser = keys::parser())]
        key: String,
    },
    /// Change a setting of the whole cluster
    Set {
        #[arg(help = ringcache_cluster::settings::names())]
        name: String,
        /// The new value; reference/settings.md in the manual has the ranges and defaults
        value: String,
        /// Change client-servers even if a node must evict records to make room
        #[arg(long)]
        evict: bool,
        /// On a terminal, do not ask before a change that ends all locks
        #[arg(long)]
        yes: bool,
    },
    /// Move a node's records and roles to others, so that it can be removed
    Drain {
        /// The node; by default, the one that ringctl connects to
        node: Option<String>,
        /// Cancel the drain, and keep the node
        #[arg(long, conflicts_with = "dry_run")]
        cancel: bool,
        #[command(flatten)]
        options: MoveOptions,
    },
    /// Move the records and roles of all nodes of a machine to others, and give it none again
    Retire(retire::RetireArgs),
    /// Move slots to a node, where they stay until they are unpinned
    Move {
        /// Slots and ranges, such as 7,100-199
        #[arg(required = true, value_delimiter = ',', num_args = 1, action = clap::ArgAction::Set)]
        slots: Vec<Slots>,
        /// The node that receives them
        node: String,
        #[command(flatten)]
        options: MoveOptions,
    },
    /// Let the cluster decide again where these slots are
    Unpin {
        /// Slots and ranges, such as 7,100-199
        #[arg(value_delimiter = ',', default_value = "0-16383")]
        slots: Vec<Slots>,
    },
    /// Exchange replicas until each group is spread over machines and zones
    Repair,
    /// Stop all moves and repairs; turns balance off if rebalancing would start another move
    Cancel,
    /// Show the busiest keys of all nodes, and name those that are too hot for one node
    Hot,
    /// Raise the format of an upgraded cluster now, after which a rollback is impossible
    Upgrade,
    /// Make the node the only voter, after most voters were lost for good
    Recover,
}

impl ClusterCommand {
    /// The request to the node.
    pub fn request(&self) -> AdminRequest {
        let pairs = |slots: &[Slots]| slots.iter().map(|range| (range.0, range.1)).collect();
        match self {
            ClusterCommand::Status | ClusterCommand::Wait { .. } => AdminRequest::ClusterStatus {},
            ClusterCommand::Leave(_) | ClusterCommand::Retire(_) => {
                unreachable!("this command sends several requests")
            }
            ClusterCommand::Explain { key } => {
                AdminRequest::ClusterExplain { key: keys::without_escapes(key) }
            }
            ClusterCommand::Set { name, value, evict, .. } => {
                AdminRequest::ClusterSet { name: name.clone(), value: value.clone(), evict: *evict }
            }
            ClusterCommand::Drain { node, cancel, options } => AdminRequest::ClusterDrain {
                node: node.clone(),
                cancel: *cancel,
                options: *options,
            },
            ClusterCommand::Move { slots, node, options } => AdminRequest::ClusterMove {
                slots: pairs(slots),
                node: node.clone(),
                options: *options,
            },
            ClusterCommand::Unpin { slots } => AdminRequest::ClusterUnpin { slots: pairs(slots) },
            ClusterCommand::Stop { force } => AdminRequest::ClusterStop { force: *force },
            ClusterCommand::Cancel => AdminRequest::ClusterCancel {},
            ClusterCommand::Repair => AdminRequest::ClusterRepair {},
            ClusterCommand::Upgrade => AdminRequest::ClusterUpgrade {},
            ClusterCommand::Hot => AdminRequest::ClusterHot {},
            ClusterCommand::Recover => AdminRequest::ClusterRecover {},
        }
    }
}

/// Judges the effect of `set warm-from`. Warns if only some slots are warmed.
///
/// Errors: no slot can be warmed.
pub fn check_warming(effect: &WarmingStatus, printer: &Printer) -> Result<(), RequestError> {
    if effect.slots == 0 {
        return Err(RequestError::Failed(
            "warm-from is set, but no slot is warmed: each is down, or has failed over, restarted, \
             moved after a write or been flushed, so stale values could return. Set warm-from off, \
             and copy the records with `ringcache-bridge migrate`"
                .to_owned(),
        ));
    }
    // The answer for people has this text.
    if (effect.slots < SLOTS || effect.paused_slots > 0) && !printer.is_for_people() {
        warming(effect).lines().for_each(|it| printer.warning(it));
    }
    Ok(())
}
