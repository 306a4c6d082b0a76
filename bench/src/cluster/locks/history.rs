//! Checks the grants of one lock. It uses only what clients have seen, on one steady clock, and
//! knows nothing of the cluster.

use std::fmt;
use std::time::Duration;

/// One acquisition, as its client saw it. Times count from the start of the campaign.
#[derive(Clone, Debug)]
pub struct LockGrant {
    /// The value of the lock.
    pub owner: String,
    /// `None` if a classic client could not read it.
    pub token: Option<u64>,
    /// The time to live of the acquire and of all renewals.
    pub ttl: Duration,
    /// When the acquire was sent.
    pub asked: Duration,
    /// When the client learned that it owns the lock.
    pub granted: Duration,
    /// When the last acknowledged acquire or renewal was sent.
    pub renewed: Duration,
    /// When the first release was sent. It must be noted before the sending.
    pub released: Option<Duration>,
    /// When the last acknowledged renewal or release was sent.
    pub last_accepted: Option<Duration>,
}

impl LockGrant {
    /// When the guarantee for the owner ends, unless it renews or releases the lock.
    pub fn deadline(&self) -> Duration {
        self.renewed + self.ttl * 99 / 100
    }

    fn end(&self) -> Duration {
        self.released.map_or(self.deadline(), |released| released.min(self.deadline()))
    }

    /// A grant that arrives after its deadline makes nobody an owner.
    fn is_held(&self) -> bool {
        self.granted < self.end()
    }
}

impl fmt::Display for LockGrant {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let token = self.token.map_or("unknown".to_string(), |token| token.to_string());
        let [asked, granted, end] =
            [self.asked, self.granted, self.end()].map(|it| it.as_secs_f64());
        let owner = &self.owner;
        write!(
            out,
            "{owner} (token {token}, asked at {asked:.3} s, held {granted:.3} to {end:.3} s)"
        )
    }
}

/// The ways in which a history can be wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BreachKind {
    /// A grant arrived while another client owned the lock.
    TwoOwners,
    /// A grant has the token of another one, or a lower token than an earlier one.
    LowToken,
    /// A renewal or release succeeded although it was sent after the grant of a higher token.
    StaleToken,
}

/// A violation of the guarantee. Grants are identified by their indexes in the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockBreach {
    pub kind: BreachKind,
    /// The grant that is wrong, or whose token should have been refused.
    pub grant: usize,
    /// The grant that proves it.
    pub witness: usize,
}

impl LockBreach {
    /// Describes the violation in the history in which it was found.
    pub fn describe(&self, history: &[LockGrant]) -> String {
        let (grant, witness) = (&history[self.grant], &history[self.witness]);
        match self.kind {
            BreachKind::TwoOwners => format!("two owners: {witness} and {grant}"),
            BreachKind::LowToken => format!("the token does not grow from {witness} to {grant}"),
            BreachKind::StaleToken => format!("{grant} was renewed or released after {witness}"),
        }
    }
}

/// All violations, at most one of each kind for each grant. The history may be in any order, and
/// its grants may still be in use.
pub fn find_breaches(history: &[LockGrant]) -> Vec<LockBreach> {
    let mut order: Vec<usize> = (0..history.len()).collect();
    order.sort_by_key(|index| history[*index].granted);
    let mut breaches = overlaps(history, &order);
    order.retain(|index| history[*index].token.is_some());
    breaches.extend(misordered_tokens(history, &order));
    breaches.extend(repeated_tokens(history, order));
    breaches.sort_by_key(|breach| (breach.kind, breach.grant));
    breaches.dedup_by_key(|breach| (breach.kind, breach.grant));
    breaches
}

fn overlaps(history: &[LockGrant], order: &[usize]) -> Vec<LockBreach> {
    let (mut breaches, mut longest) = (Vec::new(), None::<usize>);
    for grant in order.iter().copied().filter(|index| history[*index].is_held()) {
        if let Some(witness) = longest.filter(|it| history[*it].end() > history[grant].granted) {
            breaches.push(LockBreach { kind: BreachKind::TwoOwners, grant, witness });
        }
        longest = longest.into_iter().chain([grant]).max_by_key(|it| history[*it].end());
    }
    breaches
}

fn misordered_tokens(history: &[LockGrant], order: &[usize]) -> Vec<LockBreach> {
    let token = |index: &usize| history[*index].token;
    // The grant with the highest token among the first n grants.
    let mut highest = vec![None::<usize>];
    for grant in order {
        highest.push(highest[highest.len() - 1].into_iter().chain([*grant]).max_by_key(token));
    }
    let highest_before = |time| highest[order.partition_point(|it| history[*it].granted < time)];
    let (mut breaches, mut previous_owner) = (Vec::new(), None);
    for grant in order.iter().copied() {
        let mut check = |kind, other: Option<usize>| {
            let witness = other.filter(|other| token(other) > token(&grant));
            breaches.extend(witness.map(|witness| LockBreach { kind, grant, witness }));
        };
        check(BreachKind::LowToken, highest_before(history[grant].asked));
        check(BreachKind::StaleToken, history[grant].last_accepted.and_then(highest_before));
        // Owners follow each other, even if their acquires were in flight together.
        if history[grant].is_held() {
            check(BreachKind::LowToken, previous_owner.replace(grant));
        }
    }
    breaches
}

fn repeated_tokens(history: &[LockGrant], mut order: Vec<usize>) -> Vec<LockBreach> {
    order.sort_by_key(|index| history[*index].token);
    let pairs = order.windows(2).filter(|pair| history[pair[0]].token == history[pair[1]].token);
    pairs
        .map(|it| LockBreach { kind: BreachKind::LowToken, grant: it[1], witness: it[0] })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::BreachKind::{LowToken, StaleToken, TwoOwners};
    use super::*;

    fn at(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// A grant for 1 s that is never released.
    fn grant(token: u64, asked: u64, granted: u64) -> LockGrant {
        LockGrant {
            owner: format!("owner{asked}"),
            token: Some(token),
            ttl: at(1000),
            asked: at(asked),
            granted: at(granted),
            renewed: at(asked),
            released: None,
            last_accepted: None,
        }
    }

    fn released(grant: LockGrant, sent: u64) -> LockGrant {
        LockGrant { released: Some(at(sent)), last_accepted: Some(at(sent)), ..grant }
    }

    fn renewed(grant: LockGrant, sent: u64) -> LockGrant {
        LockGrant { renewed: at(sent), last_accepted: Some(at(sent)), ..grant }
    }

    fn found(history: &[LockGrant]) -> Vec<(BreachKind, usize, usize)> {
        find_breaches(history).iter().map(|it| (it.kind, it.grant, it.witness)).collect()
    }

    #[test]
    fn an_owner_holds_for_99_percent_from_its_sending() {
        assert_eq!(found(&[grant(1, 0, 500), grant(2, 900, 990)]), []);
        assert_eq!(found(&[grant(1, 0, 500), grant(2, 900, 989)]), [(TwoOwners, 1, 0)]);
        assert_eq!(found(&[grant(2, 900, 989), grant(1, 0, 500)]), [(TwoOwners, 0, 1)]);
    }

    #[test]
    fn a_renewal_extends_the_lock_and_a_release_ends_it() {
        let first = renewed(grant(1, 0, 1), 600);
        assert_eq!(found(&[first.clone(), grant(2, 1500, 1589)]), [(TwoOwners, 1, 0)]);
        assert_eq!(found(&[first.clone(), grant(2, 1500, 1590)]), []);
        assert_eq!(found(&[released(first, 700), grant(2, 650, 701)]), []);
        let refused_late = LockGrant { released: Some(at(3000)), ..grant(1, 0, 1) };
        assert_eq!(found(&[refused_late, grant(2, 1500, 1501)]), []);
    }

    #[test]
    fn every_owner_within_a_long_lock_is_found() {
        let unknown = LockGrant { token: None, ..grant(0, 0, 1) };
        let history = [unknown, released(grant(2, 10, 11), 20), grant(3, 30, 31)];
        assert_eq!(found(&history), [(TwoOwners, 1, 0), (TwoOwners, 2, 0)]);
    }

    #[test]
    fn a_grant_that_arrives_after_its_deadline_has_no_owner() {
        assert_eq!(found(&[grant(1, 0, 2500), grant(2, 2000, 2001)]), []);
    }

    #[test]
    fn a_token_must_exceed_all_that_were_acknowledged() {
        let history = [grant(9, 0, 1500), grant(3, 2000, 2001), grant(4, 4000, 4001)];
        assert_eq!(found(&history), [(LowToken, 1, 0), (LowToken, 2, 0)]);
        assert_eq!(found(&[grant(5, 0, 2500), grant(5, 2000, 2001)]), [(LowToken, 0, 1)]);
    }

    #[test]
    fn a_later_owner_needs_a_higher_token_even_if_it_asked_first() {
        let first = released(grant(2, 10, 11), 20);
        assert_eq!(found(&[first.clone(), grant(3, 0, 30)]), []);
        assert_eq!(found(&[first, grant(1, 0, 30)]), [(LowToken, 1, 0)]);
    }

    #[test]
    fn a_stale_token_must_be_refused() {
        let second = grant(2, 2000, 2001);
        assert_eq!(found(&[released(grant(1, 0, 1), 1999), second.clone()]), []);
        assert_eq!(found(&[released(grant(1, 0, 1), 2002), second.clone()]), [(StaleToken, 0, 1)]);
        let history = [renewed(grant(1, 0, 1), 2002), second];
        assert_eq!(found(&history), [(TwoOwners, 1, 0), (StaleToken, 0, 1)]);
    }
}
