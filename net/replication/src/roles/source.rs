//! A node that this one follows: the state of each link to it, and how far its history has been
//! followed.

use std::time::Duration;

use ringcache_engine::HashSeed;

use super::SourceState;
use crate::history::Progress;
use crate::history::{HistoryId, ReplicationState, ShardOffset};
use crate::limits::{LINK_PAUSE_MAX, LINK_PAUSE_MIN};

/// A node that this one follows.
pub(super) struct Source {
    pub address: String,
    /// How far this node has followed its latest history, which may be that of another source.
    pub state: ReplicationState,
    /// An operator has chosen this source, and no data has arrived since. So even an empty source
    /// may replace the records of this node.
    pub is_trusted: bool,
    /// By shard of the source. The number of shards is known after the first connection.
    pub links: Vec<LinkState>,
}

pub(super) struct LinkState {
    pub progress: Progress,
    pub stage: Stage,
    /// Time of the last connection.
    opened: Duration,
    /// The source has accepted the link.
    is_welcomed: bool,
    /// Failures since the link last made progress.
    failures: u32,
    /// Why it last failed or was closed.
    failure: Option<String>,
    pause: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// Dial at this time.
    Due(Duration),
    Dialling,
    Up,
}

impl Source {
    /// Creates a source from the command line. `saved` is the state that an earlier process has
    /// saved. No operator has allowed this source to replace those records.
    pub fn first(address: String, saved: ReplicationState) -> Self {
        let is_trusted = saved.history == HistoryId::NONE;
        Self { is_trusted, ..Self::new(address, saved, Duration::ZERO) }
    }

    /// Creates a source that is dialled at once. `state` is this node's progress, which may belong
    /// to another history than that of the source.
    pub fn new(address: String, state: ReplicationState, at: Duration) -> Self {
        let mut source = Self { address, state, is_trusted: true, links: Vec::new() };
        source.add_link(at);
        source
    }

    fn add_link(&mut self, at: Duration) {
        let offset = self.state.offsets.get(self.links.len()).copied().unwrap_or_default();
        let progress = Progress { history: self.state.history, offset, copy: None };
        self.links.push(LinkState {
            progress,
            stage: Stage::Due(at),
            opened: at,
            is_welcomed: false,
            failures: 0,
            failure: None,
            pause: LINK_PAUSE_MIN,
        });
    }

    pub fn has_links(&self) -> bool {
        self.links.iter().any(|link| link.stage == Stage::Up)
    }

    pub fn has_accepted_links(&self) -> bool {
        self.links.iter().any(LinkState::is_connected)
    }

    /// Returns the first shard that is due, and marks its link as being dialled.
    pub fn next_to_dial(&mut self, at: Duration) -> Option<u16> {
        let is_due = |link: &LinkState| matches!(link.stage, Stage::Due(due) if due <= at);
        let shard = self.links.iter().position(is_due)?;
        self.links[shard].stage = Stage::Dialling;
        Some(shard as u16)
    }

    /// Ends the pauses of all links.
    pub fn retry_now(&mut self, at: Duration) {
        let waiting = self.links.iter_mut().filter(|link| matches!(link.stage, Stage::Due(_)));
        waiting.for_each(|link| link.stage = Stage::Due(at));
    }

    /// The connection for `shard` is open, and the other node has `shards` shards. Returns false if
    /// the connection is no longer needed.
    pub fn handle_dialled(&mut self, shard: u16, shards: u16, at: Duration) -> bool {
        let link = self.links.get_mut(usize::from(shard));
        let Some(link) = link.filter(|link| link.stage == Stage::Dialling) else { return false };
        (link.stage, link.opened, link.is_welcomed) = (Stage::Up, at, false);
        self.links.truncate(usize::from(shards).max(usize::from(shard) + 1));
        while self.links.len() < usize::from(shards) {
            self.add_link(at);
        }
        true
    }

    /// Dialling failed, or the connection is not needed now.
    pub fn handle_dial_failed(&mut self, shard: u16, at: Duration) {
        let link = self.links.get_mut(usize::from(shard));
        if let Some(link) = link.filter(|link| link.stage == Stage::Dialling) {
            link.back_off(at);
        }
    }

    pub fn handle_welcomed(
        &mut self,
        shard: u16,
        history: HistoryId,
        copies: bool,
        seed: HashSeed,
    ) {
        self.is_trusted = false;
        if history != self.state.history {
            // With the same number of shards and the same hash seed, each shard has the same keys
            // as before. Otherwise only the position that all former shards have reached is valid.
            // Before a full copy no position is valid.
            let shards = self.links.len() as u16;
            let offset = |shard| match copies {
                true => ShardOffset::default(),
                false => self.state.offset(shard, shards, seed),
            };
            let offsets: Vec<ShardOffset> = (0..shards).map(offset).collect();
            for (link, offset) in self.links.iter_mut().zip(&offsets) {
                link.progress = Progress { history, offset: *offset, copy: None };
            }
            self.state = ReplicationState { history, offsets, seed };
        }
        if let Some(link) = self.links.get_mut(usize::from(shard)) {
            link.is_welcomed = true;
        }
    }

    /// The state as operators see it. The failure is that of a link that is down, if there is one.
    pub fn state(&self) -> SourceState {
        let down = self.links.iter().filter(|link| !link.is_connected());
        let failure = down.clone().chain(&self.links).find_map(|link| link.failure.clone());
        SourceState { address: self.address.clone(), is_connected: down.count() == 0, failure }
    }

    /// Stores and logs why a link failed. Logs a warning if the reason is new or the number of
    /// failures has doubled, but only at the info level if the link had made progress.
    pub fn note_failure(&mut self, shard: u16, reason: String, was_up: bool) {
        let Some(link) = self.links.get_mut(usize::from(shard)) else { return };
        let (address, failures) = (&self.address, link.failures);
        let is_notable = link.note_failure(&reason);
        match was_up {
            true if failures < 2 => {
                tracing::info!(source = address, shard, "link closed: {reason}")
            }
            true if is_notable => {
                tracing::warn!(
                    source = address,
                    shard,
                    failures,
                    "link closed again without any progress: {reason}"
                );
            }
            false if is_notable => {
                tracing::warn!(source = address, shard, failures, "cannot connect: {reason}");
            }
            _ => {}
        }
    }

    /// A link was closed. `progress` is ignored if it belongs to a history that is no longer
    /// followed.
    pub fn handle_closed(&mut self, shard: u16, progress: Progress, at: Duration) {
        let index = usize::from(shard);
        if let Some(link) = self.links.get_mut(index) {
            let (before, now) = (link.progress.offset, progress.offset);
            let has_advanced = now.position > before.position || now.reached > before.reached;
            if has_advanced || at.saturating_sub(link.opened) >= LINK_PAUSE_MAX {
                (link.failures, link.pause) = (0, LINK_PAUSE_MIN);
            }
        }
        if progress.history == self.state.history {
            if let Some(offset) = self.state.offsets.get_mut(index) {
                *offset = progress.offset;
            }
            if let Some(link) = self.links.get_mut(index) {
                link.progress = progress;
            }
        }
        if let Some(link) = self.links.get_mut(index) {
            link.back_off(at);
        }
    }
}

impl LinkState {
    fn is_connected(&self) -> bool {
        self.stage == Stage::Up && self.is_welcomed
    }

    /// Stores why the link failed. Returns whether the reason is new or the number of failures has
    /// doubled.
    fn note_failure(&mut self, reason: &str) -> bool {
        let is_new = self.failure.as_deref() != Some(reason);
        if is_new {
            self.failure = Some(reason.to_owned());
        }
        is_new || self.failures.is_power_of_two()
    }

    /// Dials again after a pause, which doubles until the link makes progress.
    fn back_off(&mut self, at: Duration) {
        self.failures += 1;
        self.stage = Stage::Due(at + self.pause);
        self.pause = (self.pause * 2).min(LINK_PAUSE_MAX);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{ReplicationState, Source};

    /// Goal: links that fail for different reasons neither flood the log nor hide each other.
    #[test]
    fn each_link_has_its_own_failures() {
        let mut source = Source::new("a:1".to_owned(), ReplicationState::default(), Duration::ZERO);
        source.add_link(Duration::ZERO);
        let mut notable = [0, 0];
        for _ in 0..64 {
            for (shard, reason) in ["refused", "silent"].into_iter().enumerate() {
                source.links[shard].back_off(Duration::ZERO);
                notable[shard] += usize::from(source.links[shard].note_failure(reason));
            }
        }
        assert_eq!(notable, [7, 7], "1, 2, 4, ... 64 failures");
    }
}
