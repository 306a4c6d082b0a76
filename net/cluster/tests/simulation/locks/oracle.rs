//! Checks the guarantees for locks as clients see them. They hold in every mode.

use std::collections::BTreeSet;
use std::sync::Arc;

use ringcache_cluster::locks::{LockRules, LockView};
use ringcache_cluster::{Settings, Topology};

use super::KEY;
use super::clients::{Acquisition, LockCommand, LockRequest};
use crate::machine::{MS, Micros};
use crate::records::{KEYS, SLOTS_WITH_KEY};

/// An owner counts on this time for each second of its time to live.
const TRUSTED_TIME: Micros = 990 * MS;
/// A double holds every integer below this one.
const TOKEN_END: u64 = 1 << 53;

#[derive(Clone, Copy, Default)]
struct LockHistory {
    /// The last owner, and the time until which it may act.
    owner: Option<(u64, Micros)>,
    highest_token: u64,
}

#[derive(Default)]
pub struct LockOracle {
    keys: [LockHistory; KEYS],
    /// The owners that have sent a release.
    released: BTreeSet<u64>,
    newest_view: Option<(Arc<Topology>, LockView)>,
    /// Acknowledged grants of each key.
    pub grants: [usize; KEYS],
    pub renewals: usize,
    /// Changes of the topology that have made a key quiet.
    pub quiet_periods: usize,
}

impl LockOracle {
    /// The highest token that a client has received for the key.
    pub fn highest_token(&self, key: usize) -> u64 {
        self.keys[key].highest_token
    }

    /// An owner stops acting before it sends its release.
    pub fn note_release(&mut self, lock: Acquisition) {
        self.released.insert(lock.owner);
        self.keys[lock.key].owner.take_if(|(owner, _)| *owner == lock.owner);
    }

    /// A node reports success. The answer arrives at once, because a late or lost one could only
    /// shorten the time in which its client acts.
    pub fn acknowledge(&mut self, request: LockRequest, now: Micros) {
        let Acquisition { key, owner, token, earlier_token } = request.lock;
        let ttl = match request.command {
            LockCommand::Acquire(ttl) => {
                self.grants[key] += 1;
                ttl
            }
            LockCommand::Renew(ttl) => {
                self.renewals += 1;
                ttl
            }
            LockCommand::Release => return,
        };
        assert!(token < TOKEN_END, "a double cannot hold token {token}");
        assert!(
            token > earlier_token,
            "lock {key} has token {token} after {earlier_token}, at {} ms",
            now / MS
        );
        let history = &mut self.keys[key];
        history.highest_token = history.highest_token.max(token);
        let end = request.sent_at + u64::from(ttl) * TRUSTED_TIME;
        if now >= end || self.released.contains(&owner) {
            return;
        }
        let (former, former_end) = history.owner.unwrap_or_default();
        assert!(
            former == owner || now >= former_end,
            "lock {key} has the owners {former} and {owner} from {} to {} ms",
            now / MS,
            end.min(former_end) / MS
        );
        history.owner = Some((owner, end.max(former_end)));
    }

    /// Checks that no key becomes quiet without a reason.
    pub fn note_view(&mut self, topology: &Arc<Topology>, view: &LockView) {
        assert!(topology.epoch > 1 || view.quiet.is_empty(), "a new cluster is quiet");
        if self.newest_view.as_ref().is_some_and(|(last, _)| last.epoch >= topology.epoch) {
            return;
        }
        let last = self.newest_view.replace((topology.clone(), view.clone()));
        let Some((last, last_view)) = last.filter(|(last, _)| last.epoch + 1 == topology.epoch)
        else {
            return;
        };
        let is_new = |slot: &u16| is_quiet(view, *slot) && !is_quiet(&last_view, *slot);
        let added: Vec<u16> = SLOTS_WITH_KEY.into_iter().filter(is_new).collect();
        self.quiet_periods += usize::from(!added.is_empty());
        for slot in added {
            let is_justified = may_lose_locks(&last, topology, slot);
            assert!(is_justified, "epoch {} makes slot {slot} quiet needlessly", topology.epoch);
        }
    }
}

pub fn is_quiet(view: &LockView, slot: u16) -> bool {
    view.rules.covers(KEY) && view.is_quiet(KEY, slot)
}

/// Whether a change is one of those that the guide lists as causes of a quiet period.
fn may_lose_locks(last: &Topology, next: &Topology, slot: u16) -> bool {
    let is_lock = |it: &Settings| LockRules::of(it).is_some_and(|rules| rules.covers(KEY));
    let (before, after) = (&last.settings, &next.settings);
    if !is_lock(before)
        || after.fields.lock_floor() > before.fields.lock_floor()
        || after.is_semi_sync && !before.is_semi_sync
    {
        return true;
    }
    let Some(former) = last.owner(slot) else { return false };
    let Some(present) = next.owner(slot) else { return true };
    let is_failover =
        present.id == former.id && present.primary != former.primary && !last.is_up(former.primary);
    let is_restart = last.node(present.primary).is_none();
    is_restart || is_failover && !last.settings.is_semi_sync
}
