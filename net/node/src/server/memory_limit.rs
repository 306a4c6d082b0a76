//! Keeps `-m` within the memory limit of the node's container or cgroup, which can change.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use super::error::{ServeError, start_thread};
use crate::machine::Capacity;
use crate::node::Node;

const INTERVAL: Duration = Duration::from_secs(1);
const TOO_LOW: &str = "The memory limit is lower than this node needs with its least -m, so the \
                       kernel may kill it: raise the limit, or restart with a lower -t, -c or -I";
const TOO_LARGE: &str = "-m is lowered while the memory limit cannot hold it, because the node has \
                         crashed and would be killed again: raise the limit, or use -m auto";

/// Follows the limit with `-m auto`. So does a node that `has_recovered` with a `-m` that can never
/// fit: its records would bring it back to the limit at once.
pub(super) fn follow(node: &Arc<Node>, has_recovered: bool) -> Result<(), ServeError> {
    let Some(mut limit) = Capacity::of_process().own_bytes() else { return Ok(()) };
    let memory = &node.config.memory;
    let budget = node.budget();
    let is_too_large = memory.bytes > budget.idle_room(limit);
    if !(memory.is_auto || has_recovered && is_too_large) {
        return Ok(());
    }
    // The limit can also have changed during the load.
    if is_too_large || budget.largest_within(limit).abs_diff(memory.bytes) > memory.bytes / 32 {
        apply(node, limit);
    }
    let node = Arc::clone(node);
    start_thread("memory-limit", move || {
        loop {
            thread::sleep(INTERVAL);
            if let Some(new) = Capacity::of_process().own_bytes().filter(|it| *it != limit) {
                limit = new;
                apply(&node, limit);
            }
        }
    })
}

fn apply(node: &Node, limit: u64) {
    let memory = &node.config.memory;
    let budget = node.budget();
    let engine = &node.shared.engine;
    let (least, most) = engine.memory_limits().into_inner();
    let (least, most) = match node.proxy {
        // Its copies have their size from the start.
        Some(_) => (memory.bytes, memory.bytes),
        // Heaps need up to twice their size of address space.
        None => {
            (least.max(2 * budget.item_bytes), if memory.is_auto { most / 2 } else { memory.bytes })
        }
    };
    let (before, bytes) =
        (engine.memory_limit(), budget.largest_within(limit).min(most).max(least));
    if bytes != before && engine.set_memory_limit(bytes) {
        let [limit, before, bytes] = [limit, before, bytes].map(|it| it >> 20);
        tracing::warn!("the memory limit is {limit} MiB: -m changes from {before} to {bytes}");
    }
    node.divide_memory(limit);
    node.omissions.set(TOO_LOW, budget.total(bytes) > limit);
    node.omissions.set(TOO_LARGE, !memory.is_auto && bytes < memory.bytes);
}
