//! Tests for damaged and lost frames, for records without memory, and for acknowledgements.

use std::sync::Arc;
use std::time::Duration;

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{
    CopyMark, HashSeed, InstallMode, InstallOutcome, Now, RecordError, ShardId, SlotClear,
    SourceShard, Version,
};

use super::{
    FollowRequest, FrameKind, LinkError, LogReceiver, Moment, Progress, ReceiverEvent, Shards,
    frame,
};
use crate::guarantee::{AckMode, Guarantee};
use crate::history::HistoryId;
use crate::limits::{LINK_ACK_BYTES, LINK_ACK_INTERVAL, LINK_REWIND_PINGS_MAX};
use crate::log_receiver::shard_job::{JobId, NewCopy};
use crate::wire::frame::FLAG_REWOUND;
use crate::wire::message::Welcome;

/// One shard that never has memory for a record. Most frames in these tests contain only a
/// position.
struct FullShard;

impl Shards for FullShard {
    fn count(&self) -> u16 {
        1
    }

    fn own(&self) -> ShardId {
        ShardId(0)
    }

    fn has_room(&self) -> bool {
        true
    }

    fn install(
        &mut self,
        _: &[u8],
        _: InstallMode,
    ) -> Result<(InstallOutcome, usize), RecordError> {
        Ok((InstallOutcome::TryAgain, 0))
    }

    fn send_records(&mut self, _: ShardId, _: Vec<u8>, _: InstallMode, _: JobId) {
        unreachable!("no frame has a record")
    }

    fn begin_copy(&mut self, _: NewCopy, _: JobId) {
        unreachable!("the link has no full copy")
    }

    fn sweep(&mut self, _: SourceShard, _: CopyMark, _: Version, _: JobId) {
        unreachable!("the link has no full copy")
    }

    fn clear(&mut self, _: SourceShard, _: SlotClear, _: JobId) {
        unreachable!("no frame clears slots")
    }

    fn next_mark(&mut self) -> CopyMark {
        unreachable!("the link has no full copy")
    }

    fn observe_flushed(&mut self, _: Version) {}

    fn authority(&mut self, _: HistoryId) -> u64 {
        unreachable!("the link has no full copy")
    }
}

fn moment() -> Moment {
    Moment { now: Now::from_unix_millis(1_800_000_000_000), at: Duration::ZERO }
}

/// Creates a receiver whose link was accepted without a full copy.
fn following() -> LogReceiver {
    following_in(AckMode::Async)
}

fn following_in(ack_mode: AckMode) -> LogReceiver {
    let part = SourceShard { seed: HashSeed::own(), shards: 1, shard: ShardId(0) };
    let request = FollowRequest::default();
    let timeout = Duration::from_secs(1);
    let out = &mut SendBuffer::default();
    let mut receiver = LogReceiver::new(
        part,
        request,
        Progress::default(),
        1 << 20,
        timeout,
        moment(),
        Arc::default(),
        out,
    );
    let guarantee = Guarantee { ack_mode, ..Guarantee::default() };
    let welcome = Welcome { history: HistoryId(7), guarantee, ..Welcome::default() };
    let mut bytes = Vec::new();
    frame::push(&mut bytes, FrameKind::Welcome, 0, 0, &welcome.to_bytes());
    assert_eq!(receive(&mut receiver, &bytes), Ok(()));
    receiver
}

fn receive(receiver: &mut LogReceiver, bytes: &[u8]) -> Result<(), LinkError> {
    receiver.handle_bytes(bytes, moment());
    receiver
        .poll(&mut FullShard, moment(), usize::MAX, &mut SendBuffer::default(), |_| {})
        .map(drop)
}

/// A frame that contains only a position: ten times its sequence.
fn records(flags: u8, sequence: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame::push(&mut bytes, FrameKind::Records, flags, sequence, &(10 * sequence).to_le_bytes());
    bytes
}

fn damaged(flags: u8, sequence: u64) -> Vec<u8> {
    let mut bytes = records(flags, sequence);
    *bytes.last_mut().expect("it has a payload") ^= 1;
    bytes
}

/// A ping that was sent after this many frames of records.
fn ping(records: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame::push(&mut bytes, FrameKind::Ping, 0, 1 + records, &[0; 8]);
    bytes
}

#[test]
fn lost_records_are_detected_by_the_next_ping() {
    let mut receiver = following();
    assert_eq!(receive(&mut receiver, &[records(0, 1), ping(1)].concat()), Ok(()));
    assert_eq!(receive(&mut receiver, &ping(2)), Err(LinkError::Order(3)));
}

#[test]
fn frames_after_a_damaged_one_are_discarded_until_it_is_repeated() {
    let mut receiver = following();
    let lost = [records(0, 1), damaged(0, 2), ping(2), records(0, 3), ping(3)].concat();
    assert_eq!(receive(&mut receiver, &lost), Ok(()));
    assert_eq!(
        receive(&mut receiver, &[records(FLAG_REWOUND, 2), records(0, 3), ping(3)].concat()),
        Ok(())
    );
    assert_eq!(receiver.into_progress().offset.position, Version(30));
}

#[test]
fn a_damaged_frame_that_is_not_repeated_ends_the_link() {
    let mut receiver = following();
    let ping_up_to_the_limit = |receiver: &mut LogReceiver| {
        (1..LINK_REWIND_PINGS_MAX).for_each(|_| assert_eq!(receive(receiver, &ping(1)), Ok(())));
    };
    assert_eq!(receive(&mut receiver, &damaged(0, 1)), Ok(()));
    ping_up_to_the_limit(&mut receiver);
    assert_eq!(receive(&mut receiver, &damaged(FLAG_REWOUND, 1)), Ok(()));
    ping_up_to_the_limit(&mut receiver);
    // The repeated frame was lost, so the next one is discarded.
    assert_eq!(receive(&mut receiver, &records(0, 2)), Ok(()));
    assert_eq!(receive(&mut receiver, &ping(2)), Err(LinkError::Order(3)));
}

#[test]
fn a_record_without_memory_waits_for_the_next_turn() {
    let mut receiver = following();
    let mut bytes = Vec::new();
    frame::push(&mut bytes, FrameKind::Records, 0, 1, &[1; 40]);
    receiver.handle_bytes(&bytes, moment());
    for _ in 0..2 {
        assert_eq!(
            receiver.poll(&mut FullShard, moment(), usize::MAX, &mut SendBuffer::default(), |_| {}),
            Ok(true)
        );
    }
}

#[test]
fn a_turn_installs_a_limited_number_of_bytes() {
    let mut receiver = following();
    let frames = [records(0, 1), records(0, 2), records(0, 3)];
    receiver.handle_bytes(&frames.concat(), moment());
    let mut turns = 0;
    let most = frames[0].len() + 1;
    while receiver.poll(&mut FullShard, moment(), most, &mut SendBuffer::default(), |_| {})
        == Ok(true)
    {
        turns += 1;
    }
    assert_eq!(turns, 1, "two frames, then the last one");
    assert_eq!(receiver.into_progress().offset.position, Version(30));
}

/// The position that the receiver acknowledges when `bytes` arrive at this time.
fn acknowledged(receiver: &mut LogReceiver, bytes: &[u8], at: Duration) -> Option<u64> {
    let (moment, mut position) = (Moment { at, ..moment() }, None);
    receiver.handle_bytes(bytes, moment);
    let on_event = |event| {
        if let ReceiverEvent::Applied(applied) = event {
            position = Some(applied.0);
        }
    };
    let out = &mut SendBuffer::default();
    assert_eq!(receiver.poll(&mut FullShard, moment, usize::MAX, out, on_event), Ok(false));
    position
}

#[test]
fn acknowledgements_that_nobody_awaits_are_combined() {
    let (mut receiver, half) = (following(), LINK_ACK_INTERVAL / 2);
    assert_eq!(acknowledged(&mut receiver, &records(0, 1), Duration::ZERO), Some(10));
    assert_eq!(receiver.next_timeout(Duration::ZERO), None);
    for sequence in [2, 3] {
        assert_eq!(acknowledged(&mut receiver, &records(0, sequence), half), None);
    }
    assert_eq!(receiver.next_timeout(half), Some(half));
    assert_eq!(acknowledged(&mut receiver, &[], 2 * half), Some(30));
    assert_eq!(receiver.next_timeout(2 * half), None);
    let empty_frames = 4..4 + LINK_ACK_BYTES.div_ceil(records(0, 0).len()) as u64;
    let many: Vec<u8> = empty_frames.clone().flat_map(|sequence| records(0, sequence)).collect();
    assert_eq!(acknowledged(&mut receiver, &many, 2 * half), Some(10 * (empty_frames.end - 1)));
}

#[test]
fn awaited_acknowledgements_are_sent_at_once() {
    let mut receiver = following_in(AckMode::AtLeast(1));
    for sequence in 1..=3 {
        let position = acknowledged(&mut receiver, &records(0, sequence), Duration::ZERO);
        assert_eq!(position, Some(10 * sequence));
    }
}
