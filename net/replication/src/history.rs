//! Replication histories: decides whether a replica can resume from its position or needs a full
//! copy.
//!
//! The log of a primary is one history with a random ID. A promoted replica starts a new history,
//! but remembers the former one and its position in it. So the other replicas of the former primary
//! can resume from their positions on the new one. Redis calls this the secondary replication ID.

use std::fmt;

use ringcache_engine::{CopyMark, HashSeed, Shard, Version};

/// The random ID of a history. Zero means none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct HistoryId(pub u128);

impl HistoryId {
    /// The value of a node that has never followed another.
    pub const NONE: HistoryId = HistoryId(0);
}

impl fmt::Display for HistoryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// A node's progress in one shard of a history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardOffset {
    /// The node has everything up to this version. `Version::ZERO` if the full copy of the shard is
    /// incomplete.
    pub position: Version,
    /// The node has nothing above this version. It may have only some of the writes between
    /// `position` and this version.
    pub reached: Version,
}

impl ShardOffset {
    /// Everything up to `position`, and nothing above.
    pub fn up_to(position: Version) -> Self {
        Self { position, reached: position }
    }

    /// The highest version that the node may have.
    fn highest(self) -> Version {
        self.reached.max(self.position)
    }
}

/// How far a node has followed a history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicationState {
    /// The history.
    pub history: HistoryId,
    /// The offset in each shard of the primary.
    pub offsets: Vec<ShardOffset>,
    /// The hash seed of the primary, which decides the shard of each key.
    pub seed: HashSeed,
}

impl ReplicationState {
    /// The state of a node that wrote `history` itself. `written` is the last version of each
    /// shard.
    pub fn of_own(history: HistoryId, written: impl IntoIterator<Item = Version>) -> Self {
        let offsets = written.into_iter().map(ShardOffset::up_to).collect();
        Self { history, offsets, seed: HashSeed::own() }
    }

    /// The state of a primary of `history` that has crashed: it has all of its writes, but their
    /// versions are unknown. Only a rewind can make a position of it.
    pub fn of_crashed(history: HistoryId) -> Self {
        let offset = ShardOffset { position: Version::ZERO, reached: Version(u64::MAX) };
        Self { history, offsets: vec![offset], seed: HashSeed::own() }
    }

    /// Whether this is a state of [`ReplicationState::of_crashed`].
    pub fn has_crashed(&self) -> bool {
        self.reached() == Version(u64::MAX)
    }

    /// The state of this node after a rewind to `successor`, which has followed the same history.
    /// `None` if this node lacks a part of that history, or follows another.
    pub fn rewound_to(&self, successor: &ReplicationState) -> Option<Self> {
        let is_whole = self.has_crashed()
            || self.is_complete() && self.offsets.len() == successor.offsets.len();
        if !is_whole || self.history != successor.history || !successor.is_complete() {
            return None;
        }
        let offsets = successor.offsets.iter().enumerate().map(|(shard, theirs)| {
            let own = if self.has_crashed() { theirs } else { &self.offsets[shard] };
            ShardOffset::up_to(theirs.position.min(own.position))
        });
        Some(Self { offsets: offsets.collect(), ..successor.clone() })
    }

    /// Whether the node has a full copy of every shard.
    pub fn is_complete(&self) -> bool {
        self.history != HistoryId::NONE && self.common_offset().position != Version::ZERO
    }

    /// Whether a node in state `other` has nothing that this one lacks. This must be true for all
    /// shards, because a flush that arrived with one of them affects every key.
    pub fn covers(&self, other: &ReplicationState) -> bool {
        self.history == other.history
            && self.offsets.len() == other.offsets.len()
            && self
                .offsets
                .iter()
                .zip(&other.offsets)
                .all(|(mine, theirs)| theirs.highest() <= mine.position)
    }

    /// The offset for `shard` of a node with this number of shards and this hash seed. If one of
    /// the two differs from the history's primary, the keys are distributed differently, so the
    /// result is the offset that is valid for all keys.
    pub fn offset(&self, shard: u16, shards: u16, seed: HashSeed) -> ShardOffset {
        let is_same = self.offsets.len() == usize::from(shards) && self.seed == seed;
        if is_same { self.offsets[usize::from(shard)] } else { self.common_offset() }
    }

    /// Whether the data includes any write of a client. A shard without writes has a position too,
    /// but one without a timestamp.
    pub fn has_writes(&self) -> bool {
        self.offsets
            .iter()
            .any(|offset| offset.highest().unix_millis() > Version::ZERO.unix_millis())
    }

    /// The highest version that the node may have.
    pub fn reached(&self) -> Version {
        self.common_offset().reached
    }

    /// The highest position of all shards.
    pub fn highest(&self) -> Version {
        self.offsets.iter().map(|offset| offset.position).max().unwrap_or(Version::ZERO)
    }

    /// The offset that is valid for every key, whatever its shard.
    fn common_offset(&self) -> ShardOffset {
        let position = self.offsets.iter().map(|offset| offset.position).min();
        let reached = self.offsets.iter().map(|offset| offset.highest()).max();
        ShardOffset { position: position.unwrap_or_default(), reached: reached.unwrap_or_default() }
    }
}

/// The state that outlives a link: how far the replica has followed one shard of its primary.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Progress {
    /// The history that `offset` and `copy` belong to.
    pub history: HistoryId,
    /// How much of the shard has been applied.
    pub offset: ShardOffset,
    /// The full copy in progress: its ID on the primary, and its mark on this node.
    pub copy: Option<(u64, CopyMark)>,
}

/// `--on-new-history`: the reaction of a replica whose primary restarted empty, with a new history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnNewHistory {
    /// Keep the records until an operator decides.
    #[default]
    Keep,
    /// Follow the primary, and lose the records.
    Copy,
}

/// The histories of a primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Histories {
    /// The history that the node writes.
    pub current: HistoryId,
    /// The history that it followed before it was promoted, and how far.
    pub former: Option<ReplicationState>,
    /// `current` began without records, or with an incomplete copy after a forced promotion.
    pub began_empty: bool,
}

/// Why a replica needs a full copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// It has not followed any history.
    New,
    /// It has followed a history that this node does not know.
    Foreign,
    /// It has writes that this node lacks.
    Ahead,
    /// The log no longer has all deletes and touches that it missed.
    Forgotten,
    /// An operator requested the copy.
    Asked,
}

impl Cause {
    /// All causes, in the order of [`Cause::number`].
    pub const ALL: [Cause; 5] =
        [Cause::New, Cause::Foreign, Cause::Ahead, Cause::Forgotten, Cause::Asked];

    /// Index in [`Cause::ALL`].
    pub fn number(self) -> usize {
        self as usize
    }

    /// The name in statistics.
    pub fn name(self) -> &'static str {
        match self {
            Cause::New => "new",
            Cause::Foreign => "foreign",
            Cause::Ahead => "ahead",
            Cause::Forgotten => "forgotten",
            Cause::Asked => "asked",
        }
    }
}

/// How a link to a replica starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistoryStart {
    /// Send the changes after this position.
    After(Version),
    /// Send a full copy.
    Copy(Cause),
}

/// The state of a primary's shard, to compare with that of a returning replica.
#[derive(Clone, Copy, Debug)]
pub struct ShardSnapshot {
    /// The shard.
    pub shard: u16,
    /// The number of shards.
    pub shards: u16,
    /// The end of its log.
    pub position: Version,
    /// The log may lack changes up to this version, or slots were cleared since.
    pub forgotten: Version,
    /// What the log had forgotten while the node was a replica. This can exceed every position of
    /// its former primary, because a replica's own clock stamps its touches and its restarts.
    pub forgotten_as_replica: Version,
}

impl ShardSnapshot {
    /// The present state of a shard.
    pub fn of(shard: &mut Shard) -> Self {
        Self {
            shard: shard.id().0,
            shards: shard.shards(),
            position: shard.position(),
            forgotten: shard.forgotten().max(shard.cleared()),
            forgotten_as_replica: Version::ZERO,
        }
    }
}

impl Histories {
    /// Decides how a replica in state `state` continues with the shard `snapshot`.
    pub fn start(&self, state: &ReplicationState, snapshot: ShardSnapshot) -> HistoryStart {
        if state.history == HistoryId::NONE {
            return HistoryStart::Copy(Cause::New);
        }
        let after = if state.history == self.current {
            let offset =
                state.offsets.get(usize::from(snapshot.shard)).copied().unwrap_or_default();
            if offset.highest() > snapshot.position {
                return HistoryStart::Copy(Cause::Ahead);
            }
            offset.position
        } else {
            match &self.former {
                Some(former) if former.history != state.history => {
                    return HistoryStart::Copy(Cause::Foreign);
                }
                None => return HistoryStart::Copy(Cause::Foreign),
                Some(former) if !former.covers(state) => return HistoryStart::Copy(Cause::Ahead),
                Some(_) => state.offset(snapshot.shard, snapshot.shards, HashSeed::own()).position,
            }
        };
        if after == Version::ZERO {
            return HistoryStart::Copy(Cause::New);
        }
        // A replica with all that this node has received lacks only the writes after its promotion.
        let is_level = self.former.as_ref().is_some_and(|former| {
            after >= former.offset(snapshot.shard, snapshot.shards, HashSeed::own()).highest()
        });
        match if is_level { after.max(snapshot.forgotten_as_replica) } else { after } {
            after if after < snapshot.forgotten => HistoryStart::Copy(Cause::Forgotten),
            after => HistoryStart::After(after),
        }
    }

    /// Whether a replica needs a full copy for a reason other than its lag. One that is only
    /// behind can take over during the copy: each key has its former value or a newer one.
    pub fn has_diverged(&self, state: &ReplicationState, start: HistoryStart) -> bool {
        match start {
            HistoryStart::After(_) | HistoryStart::Copy(Cause::Forgotten) => false,
            // An earlier copy was interrupted.
            HistoryStart::Copy(Cause::New) => state.history != self.current,
            HistoryStart::Copy(Cause::Foreign | Cause::Ahead | Cause::Asked) => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use ringcache_engine::{HashSeed, Version};

    use super::{
        Cause, Histories, HistoryId, HistoryStart, ReplicationState, ShardOffset, ShardSnapshot,
    };

    const OWN: HistoryId = HistoryId(10);
    const OLD: HistoryId = HistoryId(20);

    fn state(history: HistoryId, positions: &[u64]) -> ReplicationState {
        let offsets = positions.iter().map(|position| ShardOffset::up_to(Version(*position)));
        ReplicationState { history, offsets: offsets.collect(), seed: HashSeed::own() }
    }

    fn histories() -> Histories {
        Histories { current: OWN, former: Some(state(OLD, &[50, 60])), began_empty: false }
    }

    fn start(state: &ReplicationState) -> HistoryStart {
        start_of(state, 2)
    }

    fn start_of(state: &ReplicationState, shards: u16) -> HistoryStart {
        histories().start(state, ShardSnapshot { shards, ..snapshot(30, 0) })
    }

    fn snapshot(forgotten: u64, as_replica: u64) -> ShardSnapshot {
        let [position, forgotten, forgotten_as_replica] = [100, forgotten, as_replica].map(Version);
        ShardSnapshot { shard: 1, shards: 2, position, forgotten, forgotten_as_replica }
    }

    #[test]
    fn a_level_replica_needs_nothing_that_was_forgotten_before_the_promotion() {
        let copy = HistoryStart::Copy(Cause::Forgotten);
        for history in [OLD, OWN] {
            let start = |at, log| histories().start(&state(history, &[50, at]), log);
            assert_eq!(start(60, snapshot(80, 80)), HistoryStart::After(Version(80)));
            assert_eq!(start(59, snapshot(80, 80)), copy, "it lacks a write of the former history");
            assert_eq!(start(60, snapshot(81, 80)), copy, "it lacks a write of this history");
        }
    }

    #[test]
    fn a_replica_of_this_history_resumes_at_its_position() {
        assert_eq!(start(&state(OWN, &[1, 100])), HistoryStart::After(Version(100)));
        assert_eq!(start(&state(OWN, &[1, 30])), HistoryStart::After(Version(30)));
        assert_eq!(start(&state(OWN, &[1, 29])), HistoryStart::Copy(Cause::Forgotten));
        assert_eq!(
            start(&state(OWN, &[1, 0])),
            HistoryStart::Copy(Cause::New),
            "its copy was not complete"
        );
        assert_eq!(
            start(&state(OWN, &[1, 101])),
            HistoryStart::Copy(Cause::Ahead),
            "it has newer writes"
        );
        assert_eq!(
            start(&state(OWN, &[99])),
            HistoryStart::Copy(Cause::New),
            "that shard is new to it"
        );
    }

    #[test]
    fn siblings_resume_if_the_promoted_node_lacks_none_of_their_writes() {
        assert_eq!(start(&state(OLD, &[40, 60])), HistoryStart::After(Version(60)));
        let other = start_of(&state(OLD, &[40, 60]), 3);
        assert_eq!(
            other,
            HistoryStart::After(Version(40)),
            "the lowest position applies to every shard"
        );
        let of_other_seed = ReplicationState { seed: HashSeed(7), ..state(OLD, &[40, 60]) };
        assert_eq!(
            start(&of_other_seed),
            HistoryStart::After(Version(40)),
            "other keys belong to the shard"
        );
        assert_eq!(start(&state(OLD, &[51, 40])), HistoryStart::Copy(Cause::Ahead));
        assert_eq!(
            start(&state(OLD, &[40])),
            HistoryStart::Copy(Cause::Ahead),
            "not the same shards"
        );
        assert_eq!(start(&state(OLD, &[40, 20])), HistoryStart::Copy(Cause::Forgotten));
    }

    #[test]
    fn partially_received_writes_count_as_present() {
        let in_part = |history, reached| {
            let mut state = state(history, &[40, 55]);
            state.offsets[0].reached = Version(reached);
            start(&state)
        };
        assert_eq!(in_part(OLD, 50), HistoryStart::After(Version(55)));
        assert_eq!(in_part(OLD, 51), HistoryStart::Copy(Cause::Ahead), "whatever the shard");
        assert_eq!(in_part(OWN, 51), HistoryStart::After(Version(55)), "the log has these writes");
        let mut state = state(OWN, &[40, 55]);
        state.offsets[1].reached = Version(101);
        assert_eq!(start(&state), HistoryStart::Copy(Cause::Ahead));
    }

    #[test]
    fn a_replica_that_is_only_behind_has_not_diverged() {
        let has_diverged =
            |state: ReplicationState| histories().has_diverged(&state, start(&state));
        let behind = [state(OWN, &[1, 29]), state(OWN, &[1, 0]), state(OLD, &[40, 20])];
        assert_eq!(behind.map(has_diverged), [false; 3]);
        let others = [state(OLD, &[40, 0]), state(OLD, &[51, 40]), state(HistoryId(3), &[1, 1])];
        assert_eq!(others.map(has_diverged), [true; 3]);
    }

    #[test]
    fn a_replica_of_another_history_needs_a_full_copy() {
        assert_eq!(start(&ReplicationState::default()), HistoryStart::Copy(Cause::New));
        assert_eq!(start(&state(HistoryId(3), &[40, 60])), HistoryStart::Copy(Cause::Foreign));
    }
}
