//! Reacts to signals: reloads files, or stops the node.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use ringcache_uring::sys::{self, Signal};
use ringcache_uring::wakers::Wakers;

use crate::node::Node;
use crate::threads;

/// Starts the thread that waits for signals. It runs until the process ends.
pub(super) fn start(node: Arc<Node>, wakers: Arc<Wakers>) {
    threads::spawn("signals", move || {
        loop {
            match sys::wait_for_signal() {
                Signal::Reload => node.reload.request_all(),
                signal @ (Signal::Stop | Signal::StopAndKeep) => {
                    tracing::info!("stopping");
                    if let Some(cluster) = &node.cluster {
                        cluster.retire();
                    }
                    if signal == Signal::StopAndKeep {
                        node.saves_memory.store(true, Ordering::SeqCst);
                    }
                    node.shared.stopping.store(true, Ordering::SeqCst);
                    wakers.wake_all();
                }
            }
        }
    })
    .expect("threads can be started before the first connection");
}
