//! Tests of when the sender sends, and that it detects lost frames from the replica.

use std::sync::Arc;
use std::time::Duration;

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{
    Engine, EngineOptions, Expiry, KeyHash, LogCursor, Now, Op, ShardId, Slot, SlotSpan, Store,
    StoreMode, Version, Write,
};

use super::{LinkError, LogSender, Phase, SenderEvent, SenderOptions, UsageSender};
use crate::guarantee::Guarantee;
use crate::log_sender::slow_links::SlowLinks;
use crate::wire::frame::{self, FrameKind, FrameReader};
use crate::wire::liveness::{Liveness, Moment};
use crate::wire::message::Ack;
use crate::wire::usage::UsageReply;

fn moment(millis: u64) -> Moment {
    Moment {
        now: Now::from_unix_millis(1_800_000_000_000 + millis),
        at: Duration::from_millis(millis),
    }
}

fn sender() -> LogSender {
    let guarantee = Guarantee::default();
    let options = SenderOptions { window_bytes: 4 << 20, compress: false, own_node: 0, guarantee };
    LogSender::new(options, Duration::from_secs(1), moment(0), Arc::default())
}

/// Passes the frames in `bytes` to `sender`.
fn deliver(sender: &mut LogSender, bytes: &[u8]) -> Result<(), LinkError> {
    let mut reader = FrameReader::default();
    reader.push(bytes);
    while let Some(frame) = reader.front(0).expect("intact") {
        let bytes = frame.header.frame_bytes();
        let event = sender.handle_frame(&frame, moment(0))?;
        assert!(matches!(event, SenderEvent::None | SenderEvent::Acked));
        reader.advance(bytes);
    }
    Ok(())
}

#[test]
fn a_lost_acknowledgement_is_detected_by_the_next_ping() {
    let mut ack = Vec::new();
    let nothing = Ack { sequence: 0, position: Version::ZERO };
    frame::push(&mut ack, FrameKind::Ack, 0, 0, &nothing.to_bytes());
    let mut ping = Vec::new();
    let mut liveness = Liveness::new(Duration::from_secs(1), moment(0));
    liveness.poll(moment(0), 2, &mut ping);
    assert!(!ping.is_empty(), "the first ping sends the clocks");
    ping.clear();
    liveness.poll(moment(249), 2, &mut ping);
    assert!(ping.is_empty(), "the next ping is not due");
    liveness.poll(moment(250), 2, &mut ping);
    let both = [&ack[..], &ack, &ping].concat();
    assert_eq!(deliver(&mut sender(), &both), Ok(()));
    assert_eq!(deliver(&mut sender(), &both[ack.len()..]), Err(LinkError::Order(2)));
}

/// A primary that stopped at that point would leave its replica with an incomplete copy.
#[test]
fn a_replica_is_not_up_to_date_while_it_sweeps() {
    let mut sender = sender();
    (sender.phase, sender.is_caught_up) = (Phase::Following, true);
    let after_acks = [Version::ZERO, Version(63)].map(|position| {
        sender.handle_ack(Ack { sequence: 0, position }, moment(0)).expect("it is in order");
        sender.is_up_to_date()
    });
    assert_eq!(after_acks, [false, true]);
}

#[test]
fn passing_over_records_of_other_slots_uses_up_a_turn() {
    let (_engine, mut shards) = Engine::open(&EngineOptions::default(), 1).expect("memory");
    for key in (0..16_000_u32).map(u32::to_le_bytes) {
        let op = Op::Store(Store::set(&[7; 1_000], 0, Expiry::NEVER));
        shards[0].apply(&Write { hash: KeyHash::of(&key), key: &key, op }, moment(0).now);
    }
    let mut sender = sender();
    sender.phase = Phase::Following;
    sender.cursor =
        LogCursor::new(Version::ZERO).of_slots(SlotSpan { first: Slot(0), last: Slot(99) });
    let mut turn = || sender.poll(&mut shards[0], moment(0), 256 << 10, &mut SendBuffer::default());
    let turns = (0..100).take_while(|_| turn() == Ok(true)).count();
    assert!((12..20).contains(&turns), "{turns} turns for 16 MB");
}

#[test]
fn only_long_values_leave_before_the_last_batch_is_acknowledged() {
    for (value_bytes, expected) in [(1_000, 0), (10_000, 2)] {
        let (_engine, mut shards) = Engine::open(&EngineOptions::default(), 1).expect("memory");
        let mut sender = sender();
        sender.phase = Phase::Following;
        let mut has_sent = |number: usize| {
            let (key, value) = (number.to_string().into_bytes(), vec![7; value_bytes]);
            let op = Op::Store(Store::set(&value, 0, Expiry::NEVER));
            shards[0].apply(&Write { hash: KeyHash::of(&key), key: &key, op }, moment(0).now);
            let mut out = SendBuffer::default();
            sender.poll(&mut shards[0], moment(0), 1 << 20, &mut out).expect("it is alive");
            !out.is_empty()
        };
        assert!(has_sent(0));
        assert_eq!((1..500_000 / value_bytes).filter(|number| has_sent(*number)).count(), expected);
    }
}

#[test]
fn fills_wait_until_they_are_due_or_another_change_follows() {
    let options = EngineOptions { log_changes: true, ..EngineOptions::default() };
    let (_engine, mut shards) = Engine::open(&options, 1).expect("memory");
    let shard = &mut shards[0];
    let mut sender = sender();
    sender.phase = Phase::Following;
    sender.usage = Some(usage_of_replica(options.memory_bytes));
    sender.may_hold_fills = true;
    let mut sends = |sender: &mut LogSender, millis, write: Option<(&[u8], Op<'_>)>| {
        if let Some((key, op)) = write {
            shard.apply(&Write { hash: KeyHash::of(key), key, op }, moment(millis).now);
        }
        let before = sender.sequence;
        sender.poll(shard, moment(millis), 1 << 20, &mut SendBuffer::default()).expect("alive");
        let ack = Ack { sequence: sender.sequence, position: Version::ZERO };
        sender.handle_ack(ack, moment(millis)).expect("it is in order");
        sender.sequence > before
    };
    let set = Store::set(b"value", 0, Expiry::NEVER);
    sends(&mut sender, 0, None);
    assert!(!sends(&mut sender, 10, Some((b"a", Op::Store(set)))));
    assert!(!sends(&mut sender, 59, Some((b"b", Op::Store(set)))));
    assert!(sends(&mut sender, 60, None));
    assert!(sends(&mut sender, 61, Some((b"a", Op::Store(set)))), "an overwrite");
    assert!(!sends(&mut sender, 62, Some((b"c", Op::Store(set)))));
    assert!(sends(&mut sender, 63, Some((b"b", Op::Delete(Default::default())))));
    let add = Store { mode: StoreMode::Add, ..set };
    assert!(sends(&mut sender, 64, Some((b"d", Op::Store(add)))), "its client relies on it");
    sender.usage = None;
    assert!(sends(&mut sender, 65, Some((b"e", Op::Store(set)))), "the replica evicts by itself");
    sender.usage = Some(usage_of_replica(2 * options.memory_bytes));
    assert!(sends(&mut sender, 66, Some((b"f", Op::Store(set)))), "so does a much larger one");
}

fn usage_of_replica(memory_bytes: u64) -> UsageSender {
    let mut usage = UsageSender::default();
    usage.handle_reply(&UsageReply { memory_bytes, ..UsageReply::default() });
    usage
}

#[test]
fn a_set_after_an_eviction_is_no_fill() {
    let options = EngineOptions { log_changes: true, memory_bytes: 8 << 20, ..Default::default() };
    let (engine, mut shards) = Engine::open(&options, 1).expect("memory");
    let shard = &mut shards[0];
    let mut unreported = 0;
    for key in (0..20_000_u32).map(u32::to_le_bytes) {
        let op = Op::Store(Store::set(&[7; 1_000], 0, Expiry::NEVER));
        let fills = shard.fills();
        let evictions = engine.stats(ShardId(0)).evictions;
        shard.apply(&Write { hash: KeyHash::of(&key), key: &key, op }, moment(0).now);
        assert!(unreported == 0 || shard.fills() == fills, "a replica may still have its key");
        shard.maintain(moment(0).now);
        unreported = engine.stats(ShardId(0)).evictions - evictions;
    }
    assert!((15_000..19_990).contains(&shard.fills()), "{}", shard.fills());
}

#[test]
fn a_copy_keeps_its_queue_short_and_waits_while_another_link_lags() {
    let (_engine, mut shards) = Engine::open(&EngineOptions::default(), 1).expect("memory");
    let (shard, links, mut sender) = (&mut shards[0], SlowLinks::default(), sender());
    for key in (0..16_000_u32).map(u32::to_le_bytes) {
        let op = Op::Store(Store::set(&[7; 1_000], 0, Expiry::NEVER));
        shard.apply(&Write { hash: KeyHash::of(&key), key: &key, op }, moment(0).now);
    }
    (sender.phase, sender.options.window_bytes) = (Phase::Copying { copy_id: 1 }, 64 << 20);
    let queue = shard.memory_share() as usize / 16;
    let mut queues_sent = |millis| {
        let ack = Ack { sequence: sender.sequence, position: Version::ZERO };
        sender.handle_ack(ack, moment(0)).expect("it is in order");
        sender.share_pace(shard, moment(millis).at, &links, (1, 0));
        sender.poll(shard, moment(0), 64 << 20, &mut SendBuffer::default()).expect("it is alive");
        sender.unacknowledged() / queue
    };
    assert_eq!(queues_sent(0), 1);
    links.note_lag((2, 1), true, Duration::ZERO);
    assert_eq!(queues_sent(0), 1, "that is another follower");
    links.note_lag((1, 1), true, Duration::ZERO);
    assert_eq!([queues_sent(999), queues_sent(1000)], [0, 1]);
}

#[test]
fn a_link_is_slow_if_it_accepts_the_writes_but_does_not_deliver_them() {
    for window_bytes in [2 << 20, 256 << 20] {
        let options = EngineOptions { memory_bytes: 8 << 20, ..EngineOptions::default() };
        let (_engine, mut shards) = Engine::open(&options, 1).expect("memory");
        let (shard, links, mut sender) = (&mut shards[0], SlowLinks::default(), sender());
        (sender.phase, sender.options.window_bytes) = (Phase::Copying { copy_id: 1 }, window_bytes);
        for step in 0..30_u64 {
            // The last turns have no writes, as between two batches of a client.
            for key in
                (0..if step < 28 { 500 } else { 0 }).map(|it| (step << 16 | it).to_le_bytes())
            {
                let op = Op::Store(Store::set(&[7; 1_000], 0, Expiry::NEVER));
                shard.apply(&Write { hash: KeyHash::of(&key), key: &key, op }, moment(0).now);
            }
            sender.share_pace(shard, moment(100 * step).at, &links, (1, 0));
            _ = sender.poll(shard, moment(0), 64 << 20, &mut SendBuffer::default());
        }
        let rates = links.all(moment(3_000).at);
        assert!(rates.get(&1).is_some_and(|it| it.writes > 1_000_000), "{window_bytes}");
    }
}

#[test]
fn an_import_waits_before_the_log_must_drop_unacknowledged_records() {
    let (_engine, shards) = Engine::open(&EngineOptions::default(), 1).expect("memory");
    let mut sender = sender();
    sender.phase = Phase::Following;
    let is_outrun = [2 << 20, 4 << 20].map(|bytes| {
        sender.in_flight_bytes = bytes;
        sender.is_outrun(&shards[0])
    });
    assert_eq!(is_outrun, [false, true]);
}
