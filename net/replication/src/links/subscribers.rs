//! Accepts subscribers: programs that read the log but can never take over, so no write waits for
//! them. docs/decisions/0055-subscribers.md gives the reasons.

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Shard, Version};

use crate::history::{Histories, HistoryStart, ReplicationState, ShardOffset, ShardSnapshot};
use crate::limits::SUBSCRIBERS_MAX;
use crate::log_sender::LogSender;
use crate::role::Role;
use crate::state::Replication;
use crate::wire::message::{FollowRequest, Refuse};

/// Decides how a subscriber continues after its first frame, and writes the reply. `senders` is the
/// number of links that send this shard, including this one.
pub(super) fn welcome(
    sender: &mut LogSender,
    request: FollowRequest,
    senders: usize,
    replication: &Replication,
    shard: &mut Shard,
    out: &mut SendBuffer,
) {
    // A primary that was killed and started again has the same address, but no records. Its empty
    // history would replace the position from which the subscriber can resume at the successor.
    let is_spare =
        replication.control.cluster().is_some_and(|cluster| cluster.rule().replicas.is_none());
    if replication.role() == Role::Replica || is_spare {
        return sender.refuse(Refuse::NotPrimary, out);
    }
    if senders > SUBSCRIBERS_MAX {
        return sender.refuse(Refuse::TooMany, out);
    }
    let histories = replication.histories().clone();
    // A subscriber keeps the records of slots that have moved, so it needs no full copy if it has
    // missed that they were cleared. But it needs the values of evicted records.
    let forgotten = match request.needs_only_deletes {
        true => shard.forgotten_delete(),
        false => shard.forgotten().max(shard.abridged()),
    };
    let snapshot = ShardSnapshot { forgotten, ..ShardSnapshot::of(shard) };
    let state = without_lost_writes(request.state, &histories);
    let start = match request.skips_copy {
        true => HistoryStart::After(snapshot.position),
        false => histories.start(&state, snapshot),
    };
    let FollowRequest { wants_replaced_deletes, needs_only_deletes, .. } = request;
    let request = FollowRequest {
        state,
        wants_replaced_deletes,
        needs_only_deletes,
        ..FollowRequest::default()
    };
    let copy_id = replication.copy_ids.next_id();
    sender.start(start, &request, histories.current, copy_id, shard, out);
}

/// A subscriber may have writes of the former primary that this node never received. A full copy
/// could not undo them, so it resumes where the two histories diverge.
fn without_lost_writes(state: ReplicationState, histories: &Histories) -> ReplicationState {
    let Some(former) = histories.former.as_ref().filter(|former| former.history == state.history)
    else {
        return state;
    };
    let shared = |(theirs, own): (&ShardOffset, &ShardOffset)| {
        ShardOffset::up_to(Version::min(theirs.position, own.position))
    };
    let offsets = state.offsets.iter().zip(&former.offsets).map(shared).collect();
    ReplicationState { offsets, ..*former }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::HistoryId;

    #[test]
    fn a_subscriber_that_is_ahead_of_a_promoted_replica_resumes() {
        let state = |ends: [u64; 2]| ReplicationState::of_own(HistoryId(1), ends.map(Version));
        let former = Some(state([10, 20]));
        let histories = Histories { current: HistoryId(2), former, began_empty: false };
        let subscriber = without_lost_writes(state([15, 12]), &histories);
        for (shard, after) in [(0, 10), (1, 12)] {
            let [position, forgotten, forgotten_as_replica] = [30, 0, 0].map(Version);
            let snapshot =
                ShardSnapshot { shard, shards: 2, position, forgotten, forgotten_as_replica };
            assert_eq!(histories.start(&subscriber, snapshot), HistoryStart::After(Version(after)));
        }
    }
}
