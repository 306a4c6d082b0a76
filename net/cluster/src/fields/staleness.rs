//! The optional fields for writes that a group may miss. The first one needs format 4.
//!
//! | tag | in | value |
//! |---|---|---|
//! | 71 | settings | `command-wait`, in milliseconds |
//! | 72 | settings | empty: `evict-stale-groups` is off |
//! | 73 | heartbeats | the [`CommandCounts`], a word each |
//! | 74 | heartbeats | a [`StaleGroup`]: its cause from 1 on, 1 if it was evicted, its minutes |
//! | 75 | heartbeats | an [`UnattendedGroup`]: its number and its former node |
//! | 76 | heartbeats | empty: the node evicts the keys of missed writes |
//! | 77 | heartbeats | empty: the commands of the sender's group stay away with its listed node |
//! | 78 | heartbeats | empty: the sender gets commands for a listed node that clients still skip |

use std::time::Duration;

use crate::format::{HeartbeatFields, SettingFields};
use crate::ids::{GroupId, NodeId, Time};
use crate::staleness::{CommandCounts, StaleCause, StaleGroup, UnattendedGroup};
use crate::timing::{READ_WAIT_MAX, STALE_NOTE_TIME};

const COMMAND_WAIT: u16 = 71;
const KEEPS_STALE: u16 = 72;
const COMMAND_COUNTS: u16 = 73;
const STALE_GROUP: u16 = 74;
const UNATTENDED_GROUP: u16 = 75;
const EVICTS_MISSED: u16 = 76;
const LACKS_CLIENTS: u16 = 77;
const SEES_SKIPPING: u16 = 78;

impl SettingFields {
    /// `command-wait`, unless it has its default.
    pub fn command_wait(&self) -> Option<Duration> {
        self.number(COMMAND_WAIT).map(Duration::from_millis)
    }

    pub(crate) fn set_command_wait(&mut self, wait: Duration) {
        self.set_number(COMMAND_WAIT, (wait != READ_WAIT_MAX).then_some(wait.as_millis() as u64));
    }

    pub(crate) fn evicts_stale_groups(&self) -> bool {
        self.get(KEEPS_STALE).is_none()
    }

    pub(crate) fn set_evicts_stale_groups(&mut self, evicts: bool) {
        self.set(KEEPS_STALE, (!evicts).then_some(&[]));
    }
}

impl HeartbeatFields {
    /// Whether the sender is of a release that keeps the keys of missed writes. Heartbeats without
    /// optional fields do not show that.
    pub fn keeps_missed_writes(&self) -> bool {
        self.machine().is_some() && self.get(EVICTS_MISSED).is_none()
    }

    pub(crate) fn set_evicts_missed_writes(&mut self) {
        self.set(EVICTS_MISSED, Some(&[]));
    }

    pub(crate) fn lacks_clients(&self) -> bool {
        self.get(LACKS_CLIENTS).is_some()
    }

    pub(crate) fn set_lacks_clients(&mut self, lacks: bool) {
        self.set(LACKS_CLIENTS, lacks.then_some(&[]));
    }

    pub(crate) fn sees_skipping(&self) -> bool {
        self.get(SEES_SKIPPING).is_some()
    }

    pub(crate) fn set_sees_skipping(&mut self, sees: bool) {
        self.set(SEES_SKIPPING, sees.then_some(&[]));
    }

    /// `None` for a node that does not count, or is of an earlier release.
    pub(crate) fn command_counts(&self) -> Option<CommandCounts> {
        let row = self.rows(COMMAND_COUNTS).next()?;
        let [_, commands, invalidations, relayed, failed, cached, waiting] = row;
        Some(CommandCounts { commands, invalidations, relayed, failed, cached, waiting })
    }

    pub(crate) fn set_command_counts(&mut self, counts: CommandCounts) {
        let CommandCounts { commands, invalidations, relayed, failed, cached, waiting } = counts;
        // A row of zeros would be left out.
        let row = [1, commands, invalidations, relayed, failed, cached, waiting];
        self.set_rows(COMMAND_COUNTS, [row].into_iter());
    }

    pub(crate) fn unattended_group(&self) -> Option<UnattendedGroup> {
        let [group, former] = self.rows(UNATTENDED_GROUP).next()?;
        Some(UnattendedGroup { group: GroupId(group.try_into().ok()?), former: NodeId(former) })
    }

    pub(crate) fn set_unattended_group(&mut self, unattended: Option<UnattendedGroup>) {
        let row = unattended.map(|UnattendedGroup { group, former }| [group.0.into(), former.0]);
        self.set_rows(UNATTENDED_GROUP, row.into_iter());
    }

    /// The sender's last doubt about its whole group, without its time, and the age of that doubt.
    pub(crate) fn stale_group(&self) -> Option<(StaleGroup, Duration)> {
        let [cause, is_evicted, minutes] = self.rows(STALE_GROUP).next()?;
        let cause = *StaleCause::ALL.get(usize::try_from(cause.checked_sub(1)?).ok()?)?;
        let stale = StaleGroup { cause, is_evicted: is_evicted != 0, at: Time::ZERO };
        Some((stale, Duration::from_secs(minutes.saturating_mul(60))))
    }

    pub(crate) fn set_stale_group(&mut self, stale: Option<StaleGroup>, now: Time) {
        let recent = stale.filter(|stale| now < stale.at + STALE_NOTE_TIME);
        let rows = recent.map(|StaleGroup { cause, is_evicted, at }| {
            [cause as u64 + 1, is_evicted.into(), now.saturating_sub(at).as_secs() / 60]
        });
        self.set_rows(STALE_GROUP, rows.into_iter());
    }
}
