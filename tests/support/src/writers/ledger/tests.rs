//! Histories that the model must accept, and those that it must refuse.

use super::*;

const NOW: u64 = 1_800_000_000;

fn value(number: u64) -> ModelState {
    ModelState::Present { stored: StoredValue::Value(number), expires: 0 }
}

fn set(number: u64) -> ClientOperation {
    ClientOperation::Set(StoredValue::Value(number), 0)
}

fn acked(at: u64) -> OperationOutcome {
    OperationOutcome::Acked(Reply::Done, at)
}

#[test]
fn acknowledged_writes_must_exist_and_doubtful_ones_may() {
    let mut history = History::new(ModelState::Absent);
    history.record(set(1), acked(10), NOW).unwrap();
    history.record(set(2), acked(20), NOW).unwrap();
    history.record(set(3), OperationOutcome::InDoubt, NOW).unwrap();
    history.record(set(4), OperationOutcome::Refused, NOW).unwrap();
    history.record(ClientOperation::Delete, OperationOutcome::Unanswered, NOW).unwrap();
    for (observed, fit) in [
        (value(2), HistoryMatch::UpToDate),
        (value(3), HistoryMatch::UpToDate),
        (ModelState::Absent, HistoryMatch::UpToDate),
        (value(1), HistoryMatch::Stale(vec![20])),
        (value(4), HistoryMatch::NeverWritten),
    ] {
        assert_eq!(history.compare(observed, NOW), fit, "{observed:?}");
    }
}

#[test]
fn a_deleted_key_must_stay_deleted() {
    let mut history = History::new(value(1));
    history.record(ClientOperation::Delete, acked(30), NOW).unwrap();
    assert_eq!(history.compare(value(1), NOW), HistoryMatch::Stale(vec![30]));
    history
        .record(ClientOperation::Delete, OperationOutcome::Acked(Reply::NotFound, 31), NOW)
        .unwrap();
    assert!(
        history.record(ClientOperation::Delete, acked(32), NOW).is_err(),
        "there is nothing to delete"
    );
}

/// An operation that changes nothing does not wait for replicas, so its reply does not confirm
/// earlier writes.
#[test]
fn a_read_confirms_no_doubtful_write() {
    let mut history = History::new(value(1));
    history.record(set(2), OperationOutcome::InDoubt, NOW).unwrap();
    history
        .record(ClientOperation::Read, OperationOutcome::Acked(Reply::Read(value(2)), 5), NOW)
        .unwrap();
    assert_eq!(history.compare(value(1), NOW), HistoryMatch::UpToDate);
    assert!(
        history
            .record(ClientOperation::Read, OperationOutcome::Acked(Reply::Read(value(1)), 6), NOW)
            .is_err()
    );
}

#[test]
fn a_failover_undoes_only_what_was_not_acknowledged() {
    let read = |value| OperationOutcome::Acked(Reply::Read(value), 5);
    for has_failed_over in [false, true] {
        let mut history = History::new(value(1));
        history.record(set(2), acked(3), NOW).unwrap();
        history.record(set(3), OperationOutcome::InDoubt, NOW).unwrap();
        if has_failed_over {
            history.allow_failover();
        }
        let old = history.clone().record(ClientOperation::Read, read(value(1)), NOW);
        assert!(old.is_err(), "2 was acknowledged");
        let undone = history.record(ClientOperation::Read, read(value(2)), NOW);
        assert_eq!(undone.is_ok(), has_failed_over);
    }
}

#[test]
fn doubtful_increments_extend_the_possible_values() {
    let count = |value| ModelState::Present { stored: StoredValue::Counter(value), expires: 0 };
    let mut history = History::new(count(5));
    history.record(ClientOperation::Incr(1), OperationOutcome::Unanswered, NOW).unwrap();
    history
        .record(ClientOperation::Incr(1), OperationOutcome::Acked(Reply::Number(7), 9), NOW)
        .unwrap();
    assert_eq!(history.compare(count(7), NOW), HistoryMatch::UpToDate);
    assert_eq!(history.compare(count(6), NOW), HistoryMatch::Stale(vec![9]));
    assert!(
        history
            .record(ClientOperation::Incr(1), OperationOutcome::Acked(Reply::Number(9), 9), NOW)
            .is_err()
    );
}

#[test]
fn an_expired_key_must_stay_expired() {
    let brief = ModelState::Present { stored: StoredValue::Value(1), expires: NOW + 5 };
    let mut history = History::new(brief);
    assert_eq!(history.compare(ModelState::Absent, NOW), HistoryMatch::NeverWritten);
    assert_eq!(history.compare(ModelState::Absent, NOW + 5), HistoryMatch::UpToDate);
    assert_eq!(history.compare(brief, NOW + 5), HistoryMatch::UpToDate);
    assert_eq!(history.compare(brief, NOW + 16), HistoryMatch::NeverWritten);
    history
        .record(ClientOperation::Delete, OperationOutcome::Acked(Reply::NotFound, 1), NOW + 6)
        .unwrap();
}

#[test]
fn an_evicted_value_may_return_until_a_change_has_missed_it() {
    let reply = |reply| OperationOutcome::Acked(reply, 7);
    let (miss, hit) = (reply(Reply::Read(ModelState::Absent)), reply(Reply::Read(value(1))));
    let mut history = History::new(value(1));
    history.record_evicting(ClientOperation::Read, miss, NOW).unwrap();
    history.record_evicting(ClientOperation::Read, hit, NOW).unwrap();
    let replace = ClientOperation::Replace(StoredValue::Value(2), 0);
    history.record_evicting(replace, reply(Reply::NotFound), NOW).unwrap();
    assert_eq!(history.compare(value(1), NOW), HistoryMatch::Stale(vec![7]));
    assert!(history.record_evicting(ClientOperation::Read, hit, NOW).is_err());
}

#[test]
fn a_set_without_memory_must_remove_the_former_value() {
    let mut history = History::new(value(1));
    history.record(set(2), OperationOutcome::NoMemory, NOW).unwrap();
    let hit = OperationOutcome::Acked(Reply::Read(value(1)), 7);
    assert!(history.record(ClientOperation::Read, hit, NOW).is_err());
}

#[test]
fn a_lost_reply_may_have_said_that_memory_is_lacking() {
    for (may_lack_memory, fit) in
        [(false, HistoryMatch::NeverWritten), (true, HistoryMatch::UpToDate)]
    {
        let mut history = History::new(value(1));
        may_lack_memory.then(|| history.allow_removal());
        history.record(set(2), OperationOutcome::Unanswered, NOW).unwrap();
        assert_eq!(history.compare(ModelState::Absent, NOW), fit);
    }
}

#[test]
fn cas_succeeds_exactly_if_the_value_is_unchanged() {
    let cas = ClientOperation::Cas(StoredValue::Value(3), 0, (StoredValue::Value(1), 70));
    for (stored, right, wrong) in [(1, Reply::Done, Reply::Exists), (2, Reply::Exists, Reply::Done)]
    {
        let record =
            |it| History::new(value(stored)).record(cas, OperationOutcome::Acked(it, 1), NOW);
        assert!(record(right).is_ok() && record(wrong).is_err(), "{stored}");
    }
}
