//! What a node does as time passes, and when it must wake up for that.

use super::backend::Backend;
use super::{ClusterNode, Effect};
use crate::heartbeat::Silence;
use crate::ids::Time;
use crate::timing;

impl ClusterNode {
    /// When the timers must run again. While nothing is late or changing, there is only one: the
    /// heartbeat. So it always is for most nodes of a large cluster.
    pub fn next_tick(&self) -> Time {
        let may_rest = match (self.topology(), &self.backend) {
            (Some(known), Backend::Register { proposer, .. }) => {
                !self.probes_all(known)
                    || self.is_calm
                        && self.ticked_at >= self.applied_at + timing::LINK_TIMEOUT
                        && self.succession.leader_silent_since.is_none()
                        && proposer.as_ref().is_none_or(|it| it.is_ready(self.ticked_at))
            }
            _ => false,
        };
        match may_rest {
            true => self.next_heartbeat.min(self.ticked_at + timing::HEARTBEAT_INTERVAL),
            false => self.ticked_at + timing::TICK,
        }
    }

    /// Lets the heartbeats of a calm, small cluster follow the wall clock. A node then handles all
    /// messages of a round in one wake-up. A wrong clock only loses that gain.
    pub fn align_heartbeats(&mut self, unix_millis: u64, now: Time) {
        let interval = timing::HEARTBEAT_INTERVAL.as_millis() as u64;
        self.beat = Some(now + Time::from_millis(interval - unix_millis % interval));
    }

    pub(super) fn heartbeat_after(&self, now: Time) -> Time {
        let aligned = self.beat.filter(|beat| self.is_calm && *beat > now + timing::TICK);
        aligned.unwrap_or(now + timing::HEARTBEAT_INTERVAL)
    }

    /// Runs the timers: failure detection, heartbeats and planning.
    pub fn tick(&mut self, now: Time) {
        self.ticked_at = now;
        if let Some(topology) = self.topology().cloned() {
            if self.warmable.tick(&self.observations, now) {
                self.effects.push(Effect::Publish);
            }
            self.standing.tick(now);
            self.observations.tick(&topology, now);
            // In a large cluster, whatever visits all members runs less often.
            let due = self.contacts.last_tick + timing::HEARTBEAT_INTERVAL / 2;
            let is_due = self.is_full_mesh(&topology) || now >= due;
            if is_due {
                let probes_all = self.probes_all(&topology);
                self.contacts.tick(self.id(), probes_all, &topology, &self.observations, now);
            }
            if !self.is_judge(&topology, now) || self.is_deaf(now) {
                self.observations.suspend_judgement(now);
            }
            let silence = self.observations.silence(&topology, now);
            self.expedite_heartbeat(silence != self.silence, now);
            self.silence = silence;
            let soon = now + 2 * timing::HEARTBEAT_INTERVAL;
            self.is_calm = self.is_full_mesh(&topology)
                && !self.lacks_majority(soon)
                && self.observations.silence(&topology, soon) == Silence::default();
            self.watch_store(&topology, now);
            self.replace_only_voter(&topology, now);
            self.needs_plan |= is_due || now < self.applied_at + timing::LINK_TIMEOUT;
        } else if now >= self.next_heartbeat {
            self.next_heartbeat = now + timing::HEARTBEAT_INTERVAL;
            self.look_for_cluster(now);
        }
        self.run_pending(now);
    }
}
