//! The kinds of records that a follower receives.

use ringcache_engine::LogCursor;

use crate::history::HistoryId;
use crate::wire::message::FollowRequest;

/// Adapts a new cursor to the follower that has sent `request` to the primary of `history`.
pub(super) fn for_follower(
    mut cursor: LogCursor,
    request: &FollowRequest,
    history: HistoryId,
    is_subscriber: bool,
) -> LogCursor {
    if is_subscriber {
        cursor = cursor.without_locks().with_touched_records();
    }
    if request.wants_replaced_deletes {
        cursor = cursor.with_replaced_deletes();
    }
    if request.state.history == history { cursor.at_own_position() } else { cursor }
}
