//! Implements [`NodeControl`]: the client commands that affect the whole node, such as `stats`,
//! `verbosity` and `shutdown`.

use std::sync::atomic::Ordering;

use ringcache_engine::Now;
use ringcache_protocol::node_control::{ClockChange, DelayedReply, Misuse, NodeControl, SessionId};
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::sys::{self, Signal};

use crate::node::Node;
use crate::{config, log};

impl NodeControl for Node {
    fn write_stats(&self, what: &[u8], now: Now, out: &mut Vec<u8>) -> bool {
        self.stats.report(now, what, out)
    }

    fn reset_stats(&self) {
        self.stats.reset();
    }

    fn set_verbosity(&self, level: u8) {
        self.stats.set_verbosity(level);
        log::set_verbosity(level);
    }

    fn memory_limit(&self) -> u64 {
        self.shared.engine.memory_limit()
    }

    fn set_memory_limit(&self, bytes: u64) -> bool {
        bytes <= self.memory_bytes_max.load(Ordering::Relaxed)
            && self.shared.engine.set_memory_limit(bytes)
    }

    fn apply_tuning(&self) {
        config::tune_flash(&self.shared.engine, &self.shared.sessions.tuning());
    }

    fn reload_certificates(&self, worker: u16, session_id: SessionId) -> DelayedReply {
        self.reload.request_certificates(worker, ConnectionId::from_bits(session_id.0))
    }

    fn change_clock(&self, change: ClockChange) {
        match change {
            ClockChange::Stop => self.shared.clock.stop(),
            ClockChange::Restart => self.shared.clock.restart(),
            ClockChange::Move(seconds) => self.shared.clock.move_by(seconds),
            ClockChange::SetSystemForward(seconds) => self.shared.clock.set_system_forward(seconds),
        }
    }

    fn shut_down(&self, keeps_memory: bool) {
        // Shut down by a signal, as memcached does. The signal thread also hands over this node's
        // role in its cluster.
        sys::request_by_signal(if keeps_memory { Signal::StopAndKeep } else { Signal::Stop });
    }

    fn verify_password(&self, user: &[u8], password: &[u8]) -> bool {
        self.auth.authenticates(user, password)
    }

    fn log_misuse(&self, session_id: SessionId, now: Now, misuse: Misuse<'_>) {
        let connection = ConnectionId::from_bits(session_id.0).connection;
        match misuse {
            Misuse::FailedLogin(reason) => {
                self.auth.log_failed_login(now.seconds, connection, reason)
            }
            Misuse::UnexpectedTls => {
                if let Some(unlogged) = self.tls.plain_port_warnings.admit(now.seconds) {
                    tracing::warn!(connection, unlogged, "TLS on a port without TLS");
                }
            }
        }
    }

    fn socket(&self, worker: u16, session_id: SessionId) -> i32 {
        self.shared.clients.socket(worker, ConnectionId::from_bits(session_id.0))
    }
}
