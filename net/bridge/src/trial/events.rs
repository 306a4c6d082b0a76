//! Recovers the clients' requests from the lines of memcached's `watch`. No I/O.
//!
//! memcached reports every lookup as a read, also that with which a store or a delete begins, and
//! the trial's own. Each of its threads has a buffer, so lines arrive out of order.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use percent_encoding::percent_decode;

use crate::fleet::{KeyFilter, field, number_field};

/// How long an event waits for earlier ones, and for the write that it may belong to.
const SETTLING_TIME: Duration = Duration::from_millis(30);
/// The events before a write among which its lookup is searched.
const LOOKBEHIND: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum EventKind {
    Hit,
    Miss,
    Store,
    /// A delete, or a read of an expired record.
    Removal,
    Eviction,
}

pub(super) struct KeyEvent {
    pub key: Bytes,
    pub kind: EventKind,
    /// `None` if the server does not report sizes.
    pub value_bytes: Option<usize>,
    pub received: Instant,
    number: u64,
    connection: Option<u32>,
    is_lookup: bool,
}

/// The events of one server's sampled keys, in their order.
pub(super) struct EventLog {
    selects: KeyFilter,
    /// The trial reads this key, which shows the number of its connection.
    own_key: Bytes,
    own_connection: Option<u32>,
    events: VecDeque<KeyEvent>,
    events_max: usize,
    pub counts: EventCounts,
}

#[derive(Clone, Copy, Default)]
pub(super) struct EventCounts {
    /// Lookups of any key that found nothing.
    pub failed_lookups: u64,
    pub sampled_failed_lookups: u64,
    pub sampled_reads: u64,
    /// Events for which the queue had no room.
    pub overflows: u64,
}

impl EventLog {
    pub fn new(selects: KeyFilter, own_key: Bytes, events_max: usize) -> Self {
        let (events, counts) = Default::default();
        Self { selects, own_key, own_connection: None, events, events_max, counts }
    }

    pub fn add_line(&mut self, line: &[u8], now: Instant) {
        let mut words = line.splitn(6, |byte| *byte == b' ').skip(2);
        let [kind, key, status, rest] = std::array::from_fn(|_| words.next().unwrap_or_default());
        let Some(key) = key.strip_prefix(b"key=") else { return };
        let (key, is_lookup) = (Cow::from(percent_decode(key)), kind == b"type=item_get");
        if *key == self.own_key {
            return self.own_connection = number_field(rest, "cfd=");
        }
        let has_failed = u64::from(is_lookup && status != b"status=found");
        if !(self.selects)(&key) {
            return self.counts.failed_lookups += has_failed;
        }
        let (number, connection) =
            (number_field(line, "gid=").unwrap_or(0), number_field(rest, "cfd="));
        if connection.is_some() && connection == self.own_connection {
            return;
        }
        self.counts.failed_lookups += has_failed;
        self.counts.sampled_failed_lookups += has_failed;
        if matches!(kind, b"type=item_store" | b"type=deleted") {
            self.remove_lookup(&key, number, connection);
        }
        let kind = match (kind, field(status, "status=").unwrap_or_default()) {
            (b"type=item_get", b"found") => EventKind::Hit,
            (b"type=item_get", b"not_found") => EventKind::Miss,
            (b"type=item_get" | b"type=deleted", _) => EventKind::Removal,
            (b"type=item_store", b"stored") => EventKind::Store,
            (b"type=eviction", _) => EventKind::Eviction,
            _ => return,
        };
        if self.events.len() >= self.events_max {
            return self.counts.overflows += 1;
        }
        let (key, value_bytes) = (Bytes::copy_from_slice(&key), number_field(rest, "size="));
        let event =
            KeyEvent { key, kind, value_bytes, received: now, number, connection, is_lookup };
        self.events.insert(self.events.partition_point(|it| it.number <= number), event);
    }

    fn remove_lookup(&mut self, key: &[u8], number: u64, connection: Option<u32>) {
        let end = self.events.partition_point(|it| it.number <= number);
        let is_its = |at: &usize| {
            let event = &self.events[*at];
            event.is_lookup
                && event.key == key
                && (connection.is_none() || event.connection == connection)
        };
        if let Some(at) = (0..end).rev().take(LOOKBEHIND).find(is_its) {
            self.events.remove(at);
        }
    }

    /// Removes the events whose place is certain.
    pub fn take(&mut self, now: Instant) -> Vec<KeyEvent> {
        let settled =
            self.events.iter().take_while(|it| it.received + SETTLING_TIME <= now).count();
        let events = Vec::from_iter(self.events.drain(..settled));
        self.counts.sampled_reads += events.iter().filter(|it| it.is_lookup).count() as u64;
        events
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::EventKind::{Hit, Miss, Removal, Store};
    use super::*;

    #[test]
    fn only_the_requests_of_clients_remain_in_their_order() {
        let (mut log, now) =
            (EventLog::new(Arc::new(|key| key == b"a:"), "own".into(), 9), Instant::now());
        for line in [
            "1 type=item_get key=own status=not_found cfd=5",
            "3 type=item_get key=a%3A status=not_found cfd=7",
            "4 type=item_store key=a%3A status=stored cmd=set cfd=7 size=3",
            "2 type=item_get key=a%3A status=not_found cfd=6",
            "5 type=item_get key=a%3A status=found cfd=5",
            "6 type=item_get key=other status=found cfd=6",
            "7 type=item_get key=a%3A status=found cfd=6",
            "8 type=item_get key=a%3A status=found cfd=6",
            "9 type=deleted key=a%3A cmd=delete clsid=1",
        ] {
            log.add_line(format!("ts=1.2 gid={line}").as_bytes(), now);
        }
        assert!(log.take(now).is_empty());
        let kinds = Vec::from_iter(log.take(now + SETTLING_TIME).iter().map(|it| it.kind));
        assert_eq!(kinds, [Miss, Store, Hit, Removal]);
    }
}
