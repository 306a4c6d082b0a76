//! A subscriber's saved position in the log of each group, and the gaps that it reveals.

use std::collections::BTreeMap;

use ringcache_engine::Version;
use serde::{Deserialize, Serialize};

use crate::history::{HistoryId, ReplicationState, ShardOffset};
use crate::wire::message::{FollowRequest, Welcome};

/// The epochs in the topology of a subscriber's source.
#[derive(Clone, Copy, Debug)]
pub struct SourceEpochs<'a> {
    /// The ID of the cluster, if the nodes form one.
    pub cluster: Option<&'a str>,
    /// The current epoch.
    pub epoch: u64,
    /// The last epoch of a failover that may have lost writes.
    pub takeover: Option<u64>,
    /// The last one in which a group has lost its records.
    pub loss: Option<u64>,
}

impl SourceEpochs<'_> {
    /// Leaves one bookmark for each of `groups`. Returns the cause of a gap, if the cluster may
    /// have lost changes since the bookmarks were last reviewed.
    pub fn review(
        self,
        bookmarks: &mut BTreeMap<u64, Bookmark>,
        groups: impl Iterator<Item = u64>,
        is_for_site: bool,
    ) -> Option<&'static str> {
        let known = bookmarks.values().find_map(|bookmark| bookmark.reviewed.clone());
        let loss = known.as_ref().and_then(|known| self.loss_since(known));
        let trusts_copies = is_for_site && known.is_some();
        let reviewed =
            known.filter(|_| loss.is_none()).or(self.cluster.map(|id| (id.to_owned(), self.epoch)));
        let since =
            bookmarks.values().filter_map(Bookmark::read_up_to).min().filter(|_| is_for_site);
        let mut former = std::mem::take(bookmarks);
        for group in groups {
            let bookmark = former.remove(&group).unwrap_or_else(|| Bookmark::after(since));
            bookmarks
                .insert(group, Bookmark { reviewed: reviewed.clone(), trusts_copies, ..bookmark });
        }
        loss
    }

    fn loss_since(self, (cluster, epoch): &(String, u64)) -> Option<&'static str> {
        match self.cluster == Some(cluster) {
            false => Some("the source is another cluster than before"),
            true if self.loss > Some(*epoch) => Some("the source has lost a group"),
            true => (self.takeover > Some(*epoch))
                .then_some("the source has had a failover without semi-sync"),
        }
    }
}

/// The positions in the log of a group. The default requests a full copy.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
pub struct Bookmark {
    current: Positions,
    /// The positions in the previous primary's history, kept until each shard of the new primary
    /// has one.
    former: Option<Positions>,
    /// The version of the last flush that was delivered, or that preceded the first link.
    flushed: Option<u64>,
    skips_copy: bool,
    /// For another site: the group has not yet been copied once.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_first_copy: bool,
    /// For another site, until each shard has a position: it needs the changes after this version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    since: Option<u64>,
    /// The cluster, and the epoch up to which its losses were handled as gaps.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    reviewed: Option<(String, u64)>,
    #[serde(skip)]
    trusts_copies: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
struct Positions {
    /// Hexadecimal, because JSON has no numbers of 128 bits.
    history: String,
    /// Zero until the link of the shard has caught up.
    shards: Vec<u64>,
}

impl Bookmark {
    /// The bookmark of a first start, with or without a copy of the existing records.
    pub fn new(copy: bool, is_for_site: bool) -> Self {
        Self { skips_copy: !copy, is_first_copy: is_for_site, ..Self::default() }
    }

    /// The bookmark of a new group, whose slots were read elsewhere up to `since`.
    fn after(since: Option<u64>) -> Self {
        Self { since, ..Self::default() }
    }

    /// The latest version that was read in the group.
    pub fn read_up_to(&self) -> Option<u64> {
        self.current.shards.iter().copied().filter(|position| *position != 0).max().or(self.since)
    }

    /// Whether another site has never received a whole copy of the group.
    pub fn is_first_copy(&self) -> bool {
        self.is_first_copy
    }

    /// Whether this is the bookmark of a first start, and no link has been accepted.
    pub fn is_unused(&self) -> bool {
        self.is_first_copy && self.current.shards.is_empty()
    }

    /// Notes that the copy of a shard lacks changes up to `forgotten`, as it says at its start and
    /// its end. Returns whether that is a gap. `is_first`: the bookmark was unused for this link.
    pub fn review_copy(&mut self, shard: u16, forgotten: Version, is_first: bool) -> bool {
        if is_first {
            self.since = self.since.max(Some(forgotten.0));
            return false;
        }
        match self.positions_for(shard) {
            None => self.since.take_if(|since| forgotten.0 > *since).is_some(),
            Some(_) if !self.trusts_copies => false,
            Some(read) if read.shards.len() == self.current.shards.len() => {
                forgotten.0 > read.of(shard)
            }
            // With another number of shards, its keys were in any of them.
            Some(read) => read.shards.iter().any(|position| forgotten.0 > *position),
        }
    }

    /// The position of a shard in a history; zero if there is none.
    pub fn position(&self, history: HistoryId, shard: u16) -> Version {
        let is_current = self.current.history() == history;
        if is_current { Version(self.current.of(shard)) } else { Version::ZERO }
    }

    /// Whether the link of this shard has asked to resume, but gets a copy. Call this before
    /// [`Bookmark::switch_history`]. A copy for a site has deletes too, so
    /// [`Bookmark::review_copy`] decides instead, if the cluster's losses are known.
    pub fn has_gap(&self, shard: u16, welcome: &Welcome) -> bool {
        welcome.copy != 0 && self.positions_for(shard).is_some() && !self.trusts_copies
    }

    fn positions_for(&self, shard: u16) -> Option<&Positions> {
        // A new primary may have more shards.
        let is_complete = !self.current.shards.is_empty() && !self.current.shards.contains(&0);
        let has_current = is_complete || self.current.of(shard) != 0;
        if has_current { Some(&self.current) } else { self.former.as_ref() }
    }

    /// The first frame of the link to a shard.
    pub fn request(&self, shard: u16) -> FollowRequest {
        let Some(positions) = self.positions_for(shard) else {
            return FollowRequest { skips_copy: self.skips_copy, ..FollowRequest::default() };
        };
        let offsets = positions.shards.iter().map(|at| ShardOffset::up_to(Version(*at))).collect();
        let state =
            ReplicationState { history: positions.history(), offsets, ..Default::default() };
        FollowRequest { state, ..FollowRequest::default() }
    }

    /// Switches to the history of the primary that has accepted a link with `welcome`.
    pub fn switch_history(&mut self, welcome: &Welcome, shards: u16) {
        // If these links fail before they have a position, only a copy can recover their changes.
        self.skips_copy = false;
        self.flushed.get_or_insert(welcome.flushed.0);
        let shards = usize::from(shards);
        if self.current.history() == welcome.history && self.current.shards.len() == shards {
            return;
        }
        let new = Positions { history: welcome.history.to_string(), shards: vec![0; shards] };
        let old = std::mem::replace(&mut self.current, new);
        if old.shards.iter().any(|position| *position != 0) {
            self.former = Some(old);
        }
        // A flush that the new primary has never received must not hide its records.
        self.flushed = self.flushed.min(Some(welcome.flushed.0));
    }

    /// Records that a shard of the current history was read up to `position`.
    pub fn advance(&mut self, shard: u16, position: Version) {
        self.current.shards[usize::from(shard)] = position.0;
        if !self.current.shards.contains(&0) {
            (self.former, self.is_first_copy, self.since) = (None, false, None);
        }
    }

    /// Discards all positions, so that the next links begin with a full copy.
    pub fn rewind(&mut self, is_first_copy: bool) {
        *self = Self {
            flushed: self.flushed,
            is_first_copy,
            reviewed: self.reviewed.take(),
            ..Self::default()
        };
    }

    /// All records up to this version are flushed.
    pub fn flushed(&self) -> Option<u64> {
        self.flushed
    }

    /// Records a flush, and returns whether it is new. Every link reports the same flush, and
    /// reports it again after a reconnect.
    pub fn note_flush(&mut self, version: u64) -> bool {
        let is_new = Some(version) > self.flushed;
        self.flushed = self.flushed.max(Some(version));
        is_new
    }
}

impl Positions {
    fn history(&self) -> HistoryId {
        HistoryId(u128::from_str_radix(&self.history, 16).unwrap_or(0))
    }

    fn of(&self, shard: u16) -> u64 {
        self.shards.get(usize::from(shard)).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_shard_resumes_in_the_last_history_in_which_it_caught_up() {
        let welcome = |history| Welcome { history: HistoryId(history), ..Welcome::default() };
        let histories = |mark: &Bookmark| [0, 1].map(|shard| mark.request(shard).state.history.0);
        let mut bookmark = Bookmark::default();
        bookmark.switch_history(&welcome(1), 1);
        assert_eq!(histories(&bookmark), [0, 0]);
        bookmark.advance(0, Version(5));
        assert_eq!(histories(&bookmark), [1, 1]);
        bookmark.switch_history(&welcome(2), 2);
        bookmark.advance(1, Version(9));
        assert_eq!(histories(&bookmark), [1, 2]);
        bookmark.advance(0, Version(8));
        assert_eq!((histories(&bookmark), bookmark.former), ([2, 2], None));
    }
}
