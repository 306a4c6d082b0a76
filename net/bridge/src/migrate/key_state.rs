//! What a migration knows about one key, and which value follows from that. No I/O.
//!
//! Several servers can have a key, because clients leave values behind when their list changes or a
//! server is ejected. Servers share no clock, so their values have no order. A key is therefore
//! copied only if all servers that may have its latest state agree.

use serde::{Deserialize, Serialize};

use super::copies::{KeyStatus, expiry_distance};
use super::leftovers::LeftoverReason;
use super::marks::EXPIRY_TOLERANCE_SECONDS;
use super::old_server::Original;
use crate::change::Action;
use crate::fleet::ListedKey;

/// Why a server may have the latest state of a key, from the weakest reason to the strongest.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Evidence {
    #[default]
    Listed,
    /// Two listings differ. Either a report is missing, or a dump has skipped the key.
    Changed,
    /// A client has written or deleted the key there.
    Reported,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Claim {
    server: u16,
    evidence: Evidence,
    /// The CAS unique and the expiry in the last listing.
    listed: Option<(u64, u32)>,
    has_had_value: bool,
    /// Whether the last report was that of an eviction.
    is_evicted: bool,
}

/// The result of a key's last comparison and correction.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Settlement {
    pub status: KeyStatus,
    /// The server in whose totals the key counts.
    pub server: u16,
    /// See [`Reading::digest`].
    pub digest: u64,
    /// The CAS unique of the record in the new cache.
    pub unique: Option<u64>,
    pub expires: u32,
}

/// The present state of a key on one server.
pub(super) struct Reading {
    pub server: u16,
    pub original: Original,
    /// Changes with each write, but not with a touch.
    pub digest: u64,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct KeyState {
    claims: Vec<Claim>,
    pub settlement: Settlement,
    /// Whether a side has changed since the settlement.
    pub is_due: bool,
}

impl KeyState {
    pub fn note_write(&mut self, server: u16) {
        let claim = self.claim(server);
        claim.evidence = Evidence::Reported;
        claim.is_evicted = false;
    }

    /// An eviction explains why the next listing lacks the key.
    pub fn note_eviction(&mut self, server: u16) {
        let claim = self.claim(server);
        claim.listed = None;
        claim.is_evicted = true;
    }

    /// The new cache has a copy from `server`, perhaps from an earlier run.
    pub fn note_copy(&mut self, server: u16) {
        self.claim(server).has_had_value = true;
    }

    /// Applies a listing of all servers, which has these `entries` for the key. `is_baseline` says
    /// that it is the first one.
    pub fn note_listing(&mut self, entries: &[&ListedKey], is_baseline: bool, now: u32) {
        entries.iter().for_each(|entry| self.claim(entry.server).has_had_value = true);
        for claim in &mut self.claims {
            let entry = entries.iter().find(|entry| entry.server == claim.server);
            let listed = entry.map(|entry| (entry.unique, entry.expires));
            let before = std::mem::replace(&mut claim.listed, listed);
            let has_expired = listed.is_none() && before.is_some_and(|it| is_past(it.1, now));
            if listed != before && !is_baseline && !has_expired {
                claim.evidence = claim.evidence.max(Evidence::Changed);
            }
            // A key can come and go between two listings.
            let is_unknown = match listed {
                Some((unique, _)) => unique == 0,
                None => self.settlement.status != KeyStatus::Absent,
            };
            self.is_due |= listed != before || is_unknown;
        }
    }

    /// Whether this run has seen the key on a server, or a client's change of it there.
    pub fn was_on(&self, server: u16) -> bool {
        self.claims.iter().any(|claim| claim.server == server)
    }

    /// For a key that the old servers lack: whether a client has deleted it since it was copied.
    /// Otherwise it may have expired or been evicted.
    pub fn was_deleted(&self, now: u32) -> bool {
        let Settlement { digest, expires, .. } = self.settlement;
        digest != 0 && !is_past(expires, now) && !self.claims.iter().any(|claim| claim.is_evicted)
    }

    /// Whether neither side has the key, so that nothing is left for a delete to outvote.
    pub fn is_finished(&self) -> bool {
        let is_absent = !self.is_due && self.settlement.status == KeyStatus::Absent;
        self.claims.is_empty() || is_absent && self.claims.iter().all(|it| it.listed.is_none())
    }

    /// The servers that must agree. `owner` is the one to which the clients hash the key.
    pub fn voters(&self, owner: Option<u16>) -> Vec<u16> {
        let is_known = owner.is_some() || self.claims.iter().any(Claim::is_reported);
        let others = self.claims.iter().filter(|claim| {
            Some(claim.server) != owner && (!is_known || claim.evidence > Evidence::Listed)
        });
        owner.into_iter().chain(others.map(|claim| claim.server)).collect()
    }

    /// Returns the state of the key in the fleet, from the `readings` of its voters. `is_vague`
    /// says whether a server also reports the writes to another one, as a database of Redis does.
    pub fn decide(
        &mut self,
        mut readings: Vec<Reading>,
        owner: Option<u16>,
        is_vague: impl Fn(u16) -> bool,
    ) -> Reading {
        let is_absent = |reading: &Reading| reading.original == Ok(Action::Delete);
        let server = readings.first().map_or(0, |reading| reading.server);
        let has_moved = |it: &Reading| it.original == Err(LeftoverReason::OtherPrimaries);
        if !readings.iter().all(has_moved) {
            readings.retain(|it| !has_moved(it));
        }
        let (absent, present): (Vec<_>, Vec<_>) = readings.into_iter().partition(is_absent);
        let is_deleted =
            absent.iter().any(|it| !is_vague(it.server) || self.claim(it.server).has_had_value);
        let mut is_in_use = false;
        for reading in &present {
            let claim = self.claim(reading.server);
            claim.has_had_value = true;
            is_in_use |= claim.is_reported() || owner == Some(claim.server);
        }
        match present.into_iter().reduce(agreement) {
            Some(reading) if !is_deleted => reading,
            Some(reading) if is_in_use => {
                Reading { original: Err(LeftoverReason::Duplicates), ..reading }
            }
            _ => Reading { server, original: Ok(Action::Delete), digest: 0 },
        }
    }

    fn claim(&mut self, server: u16) -> &mut Claim {
        let at = self.claims.iter().position(|claim| claim.server == server).unwrap_or_else(|| {
            self.claims.push(Claim { server, ..Claim::default() });
            self.claims.len() - 1
        });
        &mut self.claims[at]
    }
}

impl Claim {
    fn is_reported(&self) -> bool {
        self.evidence == Evidence::Reported
    }
}

impl Settlement {
    /// Whether the new cache should still have the copy.
    pub fn expects_copy(&self, now: u32) -> bool {
        self.status == KeyStatus::Equal && !is_past(self.expires, now)
    }

    /// The status of a key that the new cache lacks. If it had a record, a client may have replaced
    /// or deleted that, so only a value that was just `reported` is known to be newer.
    pub fn status_if_missing(&self, reported: Option<u64>, expires: u32, now: u32) -> KeyStatus {
        match self.status {
            _ if reported.is_some_and(|digest| digest != self.digest) => KeyStatus::Missing,
            KeyStatus::Skipped(LeftoverReason::NoRoom) => self.status,
            KeyStatus::Foreign | KeyStatus::Gone => KeyStatus::Gone,
            _ if self.expects_copy(now) => KeyStatus::Gone,
            // Both expire just now. Otherwise the copy has expired before a touch was noticed.
            KeyStatus::Equal if is_past(expires, now + EXPIRY_TOLERANCE_SECONDS) => self.status,
            _ => KeyStatus::Missing,
        }
    }
}

fn is_past(expires: u32, now: u32) -> bool {
    expires != 0 && expires <= now + EXPIRY_TOLERANCE_SECONDS
}

/// Of two equal values, the one that expires first.
fn agreement(one: Reading, other: Reading) -> Reading {
    let lifetime = |reading: &Reading| match reading.original {
        Ok(Action::Set { expires, .. }) => expires.wrapping_sub(1),
        _ => 0,
    };
    match (&one.original, &other.original) {
        (Ok(a), Ok(b)) if expiry_distance(a, b).is_none() => {
            Reading { original: Err(LeftoverReason::Duplicates), ..one }
        }
        _ => Reading { digest: one.digest, ..std::cmp::min_by_key(one, other, lifetime) },
    }
}
