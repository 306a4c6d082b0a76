//! The optional fields for restarts that keep the records, and the waits for nodes that are down.

use std::time::Duration;

use crate::format::{DescribesNode, HeartbeatFields, MemberFields, OptionalFields, SettingFields};
use crate::ids::{Epoch, NodeId};
use crate::timing;

const RESTART_FLAGS: u16 = 23;
const CLAIMED: u16 = 24;
const STOP_REQUEST: u16 = 25;
const STOP_MARK: u16 = 26;
const RESUMED: u16 = 27;
const RESTART_WAIT: u16 = 28;
const CRASH_WAIT: u16 = 47;
const EMPTIED: u16 = 79;

/// The part of a heartbeat that concerns restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RestartReport {
    pub has_memory_file: bool,
    pub will_save: bool,
    /// The process whose records the sender has.
    pub claimed: Option<NodeId>,
    /// Whether the sender could serve these records.
    pub is_loaded: bool,
    /// Whether it has loaded every lock among them.
    pub has_all_locks: bool,
    /// Whether it still has records that the leader has not accepted.
    pub has_unaccepted_records: bool,
    /// The term of the settings in which an operator has asked to stop the cluster.
    pub stop_request: Option<Epoch>,
}

/// Why a member is expected to exit, and to return with its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopMark {
    None,
    /// It has announced that itself.
    Suspended,
    /// An operator has stopped the cluster.
    Stopped,
}

impl HeartbeatFields {
    /// `None`: the heartbeat is from a version without claims and stops.
    pub(crate) fn restart_report(&self) -> Option<RestartReport> {
        let bits = *self.get(RESTART_FLAGS)?.first()?;
        let [has_memory_file, will_save, is_loaded, has_unaccepted_records, has_all_locks] =
            [1, 2, 4, 8, 16].map(|bit| bits & bit != 0);
        let (claimed, stop_request) = (self.claimed(), self.number(STOP_REQUEST));
        Some(RestartReport {
            has_memory_file,
            will_save,
            claimed,
            is_loaded,
            has_all_locks,
            has_unaccepted_records,
            stop_request,
        })
    }

    pub(crate) fn set_restart_report(&mut self, report: RestartReport) {
        let flags = [
            report.has_all_locks,
            report.has_unaccepted_records,
            report.is_loaded,
            report.will_save,
            report.has_memory_file,
        ];
        let bits = flags.into_iter().fold(0, |bits, flag| bits << 1 | u8::from(flag));
        self.set(RESTART_FLAGS, Some(&[bits]));
        self.set_claimed(report.claimed);
        self.set_number(STOP_REQUEST, report.stop_request);
    }
}

impl<Owner: DescribesNode> OptionalFields<Owner> {
    /// The process whose records a node claims. A member keeps it if that process was a member too.
    pub(crate) fn claimed(&self) -> Option<NodeId> {
        self.number(CLAIMED).map(NodeId)
    }

    pub(crate) fn set_claimed(&mut self, former: Option<NodeId>) {
        self.set_number(CLAIMED, former.map(|node| node.0));
    }
}

impl MemberFields {
    /// The process whose place a member has taken, with its records.
    pub fn resumed(&self) -> Option<NodeId> {
        self.get(RESUMED).and_then(|_| self.claimed())
    }

    pub(crate) fn set_resumed(&mut self) {
        self.set(RESUMED, Some(&[]));
    }

    pub(crate) fn stop_mark(&self) -> StopMark {
        match self.get(STOP_MARK) {
            Some([1]) => StopMark::Suspended,
            Some([2]) => StopMark::Stopped,
            _ => StopMark::None,
        }
    }

    pub(crate) fn set_stop_mark(&mut self, mark: StopMark) {
        self.set(STOP_MARK, (mark != StopMark::None).then_some(&[mark as u8]));
    }

    /// Whether a member is expected to return with its records if it is down.
    pub fn keeps_records(&self) -> bool {
        self.stop_mark() != StopMark::None || self.survives_crashes()
    }

    /// Whether the member's records are presumed lost, because all other nodes have lost theirs.
    pub(crate) fn is_emptied(&self) -> bool {
        self.get(EMPTIED).is_some()
    }

    pub(crate) fn set_emptied(&mut self, is_emptied: bool) {
        self.set(EMPTIED, is_emptied.then_some(&[]));
    }

    /// Whether `ringctl cluster stop` has ordered a member to save its records and exit.
    pub fn is_stopped(&self) -> bool {
        self.stop_mark() == StopMark::Stopped
    }
}

impl SettingFields {
    /// The setting `restart-wait`: how long a group waits for a node that has saved its records.
    pub fn restart_wait(&self) -> Duration {
        self.number(RESTART_WAIT).map_or(timing::RESTART_WAIT, Duration::from_secs)
    }

    /// The setting `crash-wait`: the same for a node that has fallen silent.
    pub fn crash_wait(&self) -> Duration {
        self.number(CRASH_WAIT).map_or(timing::GIVE_UP_AFTER, Duration::from_secs)
    }

    pub(crate) fn set_crash_wait(&mut self, seconds: u64) {
        let is_default = seconds == timing::GIVE_UP_AFTER.as_secs();
        self.set_number(CRASH_WAIT, (!is_default).then_some(seconds));
    }

    /// The default is not stored, so that format 2 can hold it.
    pub(crate) fn set_restart_wait(&mut self, seconds: u64) {
        self.set_number(
            RESTART_WAIT,
            Some(seconds).filter(|it| *it != timing::RESTART_WAIT.as_secs()),
        );
    }
}
