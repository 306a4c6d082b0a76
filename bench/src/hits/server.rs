//! Replays requests against a server on one connection, as fast as replies arrive or at the times
//! of the trace.
//!
//! Requests are sent in batches without duplicate keys. Values that a batch misses are stored at
//! the start of the next message. A server answers a connection in order, so a key's set is
//! executed before its next get, as with a client that waits for each reply.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use ringcache_test_support::server::Server;

use crate::client::{BlockingClient, append_set, unexpected_reply};
use crate::error::BenchError;
use crate::hits::ReplayResult;
use crate::process::resident_bytes;
use crate::reply::ReplyPart;
use crate::trace::{Replay, TraceAction, TraceRequest};

/// Replays against a server that was just started. `speed` is relative to the recorded rate.
pub fn replay(server: &Server, replay: &Replay, speed: f64) -> Result<ReplayResult, BenchError> {
    let mut client = BlockingClient::connect(server.address())?;
    let mut batches = Batches { replay, at: 0, speed };
    let mut batch = Batch::default();
    let mut result = ReplayResult::default();
    let start = Instant::now();
    while batches.fill(&mut batch) {
        if let Some(rate) = replay.rate {
            wait_until(start + Duration::from_secs_f64(batches.at as f64 / rate / speed));
        }
        batch.exchange(&mut client, replay, &mut result)?;
    }
    if let Some(rate) = replay.rate {
        check_speed(replay.requests.len() as f64 / start.elapsed().as_secs_f64(), rate * speed)?;
    }
    result.records = client.stat("curr_items")?;
    result.resident_bytes = resident_bytes(server.pid())?;
    Ok(result)
}

/// Divides the requests into batches.
struct Batches<'r> {
    replay: &'r Replay,
    at: usize,
    speed: f64,
}

/// The requests that are sent in one message.
#[derive(Default)]
struct Batch {
    keys: HashSet<u32>,
    /// Sets, touches and deletes. They are sent first, so that long replies only arrive after
    /// everything is sent.
    writes: Vec<TraceRequest>,
    gets: Vec<TraceRequest>,
    message: Vec<u8>,
}

impl Batches<'_> {
    /// Adds requests until a key repeats. Returns false if there is nothing left to send.
    fn fill(&mut self, batch: &mut Batch) -> bool {
        batch.keys.clear();
        batch.gets.clear();
        let left = self.replay.requests[self.at..].iter().take(BATCH_REQUESTS_MAX);
        for request in left {
            if !batch.keys.insert(request.key) {
                break;
            }
            let request = TraceRequest {
                ttl_seconds: scale_ttl(request.ttl_seconds, self.speed),
                ..*request
            };
            match request.action {
                TraceAction::Get | TraceAction::Read => batch.gets.push(request),
                TraceAction::Set | TraceAction::Touch | TraceAction::Delete => {
                    batch.writes.push(request)
                }
            }
            self.at += 1;
        }
        !(batch.gets.is_empty() && batch.writes.is_empty())
    }
}

impl Batch {
    /// Sends the batch and reads the replies. Afterwards, `writes` has the sets for all missed
    /// gets.
    fn exchange(
        &mut self,
        client: &mut BlockingClient,
        replay: &Replay,
        result: &mut ReplayResult,
    ) -> Result<(), BenchError> {
        self.encode(replay);
        let writes = self.writes.len();
        let (mut done, mut is_hit) = (0, false);
        self.writes.clear();
        let (gets, refills) = (&self.gets, &mut self.writes);
        client.exchange(&self.message, writes + gets.len(), |part| {
            if done < writes {
                let ReplyPart::Line(line) = part else { return Err(unexpected_reply("set", part)) };
                let is_done = matches!(line, b"STORED" | b"TOUCHED" | b"DELETED" | b"NOT_FOUND");
                result.refused += u64::from(!is_done);
                done += 1;
                return Ok(true);
            }
            let request = gets[done - writes];
            match part {
                ReplyPart::Value { data, .. } if data.len() == request.value_bytes as usize => {
                    is_hit = true
                }
                ReplyPart::Line(b"END") => {
                    if result.count(request.action, is_hit) {
                        refills.push(TraceRequest { action: TraceAction::Set, ..request });
                    }
                    (done, is_hit) = (done + 1, false);
                    return Ok(true);
                }
                _ => return Err(unexpected_reply("get", part)),
            }
            Ok(false)
        })
    }

    fn encode(&mut self, replay: &Replay) {
        let mut key = Vec::new();
        self.message.clear();
        for request in self.writes.iter().chain(&self.gets) {
            key.clear();
            replay.append_key(request.key, &mut key);
            match request.action {
                TraceAction::Set => {
                    let value = &VALUE[..request.value_bytes as usize];
                    append_set(&mut self.message, &key, request.ttl_seconds, value);
                }
                TraceAction::Get | TraceAction::Read => {
                    append_line(&mut self.message, b"get ", &key)
                }
                TraceAction::Touch => {
                    key.extend_from_slice(format!(" {}", request.ttl_seconds).as_bytes());
                    append_line(&mut self.message, b"touch ", &key);
                }
                TraceAction::Delete => append_line(&mut self.message, b"delete ", &key),
            }
        }
    }
}

fn append_line(out: &mut Vec<u8>, command: &[u8], key: &[u8]) {
    for part in [command, key, b"\r\n"] {
        out.extend_from_slice(part);
    }
}

/// Divides a time to live by the speed of the replay. The result has a minimum, because servers
/// measure time in whole seconds.
fn scale_ttl(ttl_seconds: u32, speed: f64) -> u32 {
    if ttl_seconds == 0 {
        return 0;
    }
    let seconds = (f64::from(ttl_seconds) / speed).round() as u32;
    seconds.clamp(TTL_SECONDS_MIN, RELATIVE_SECONDS_MAX)
}

fn wait_until(due: Instant) {
    std::thread::sleep(due.saturating_duration_since(Instant::now()));
}

fn check_speed(reached: f64, requested: f64) -> Result<(), BenchError> {
    if reached < requested * SPEED_REACHED_MIN {
        return Err(BenchError::RateNotReached { requested, reached });
    }
    Ok(())
}

const BATCH_REQUESTS_MAX: usize = 64;
const TTL_SECONDS_MIN: u32 = 3;
/// memcached interprets higher values as Unix times.
const RELATIVE_SECONDS_MAX: u32 = 30 * 86_400;
/// Minimum share of the requested speed. In a slower replay, more records would expire than in the
/// trace.
const SPEED_REACHED_MIN: f64 = 0.95;
/// Each value is a prefix of this buffer.
static VALUE: [u8; 1 << 20] = [b'v'; 1 << 20];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::twitter::TwitterCluster;

    #[test]
    fn a_batch_contains_each_key_once() {
        let replay = Replay::from_cluster(TwitterCluster::find(4).unwrap(), 100, 2000);
        let mut batches = Batches { replay: &replay, at: 0, speed: 20.0 };
        let mut batch = Batch::default();
        let mut keys = Vec::new();
        while batches.fill(&mut batch) {
            let sent: Vec<u32> =
                batch.writes.drain(..).chain(batch.gets.drain(..)).map(|r| r.key).collect();
            assert_eq!(sent.len(), batch.keys.len());
            keys.extend(sent);
        }
        let mut requested: Vec<u32> = replay.requests.iter().map(|request| request.key).collect();
        requested.sort_unstable();
        keys.sort_unstable();
        assert_eq!(keys, requested, "every request is sent once");
    }

    #[test]
    fn scaled_times_to_live_stay_within_their_limits() {
        assert_eq!([0, 60, 600, 30].map(|ttl| scale_ttl(ttl, 20.0)), [0, 3, 30, 3]);
        assert_eq!(scale_ttl(93 * 86_400, 1.0), RELATIVE_SECONDS_MAX);
    }

    #[test]
    fn a_replay_that_is_too_slow_has_no_result() {
        assert!(check_speed(96.0, 100.0).is_ok());
        assert!(matches!(check_speed(94.0, 100.0), Err(BenchError::RateNotReached { .. })));
    }
}
