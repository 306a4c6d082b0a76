//! Scripted conversations, which check that replies do not depend on the number of shards or on how
//! the input is fragmented.

use std::collections::HashMap;

use super::{FRAGMENTS, SHARDS, World};
use crate::options::SessionOptions;

/// A conversation: the bytes that a client sends, and exactly the bytes that it receives.
///
/// The first `{name}` in an expected reply matches any number, and later ones only the same number.
/// In a command, `{name}` is replaced by that number.
pub struct Conversation {
    steps: Vec<(Vec<u8>, Vec<u8>)>,
    options: SessionOptions,
}

impl Conversation {
    pub fn new() -> Self {
        Self::with_options(SessionOptions::default())
    }

    pub fn with_options(options: SessionOptions) -> Self {
        Self { steps: Vec::new(), options }
    }

    pub fn step(mut self, send: impl AsRef<[u8]>, expect: impl AsRef<[u8]>) -> Self {
        self.steps.push((send.as_ref().to_vec(), expect.as_ref().to_vec()));
        self
    }

    /// Plays the conversation with every number of shards and every fragment size, step by step and
    /// pipelined.
    pub fn play(&self) {
        let has_names = self.steps.iter().any(|(send, _)| name_at(send, 0).is_some());
        for shards in SHARDS {
            for fragment in FRAGMENTS {
                self.play_steps(shards, fragment);
                if !has_names {
                    self.play_stream(shards, fragment);
                }
            }
        }
    }

    fn world(&self, shards: u16, fragment: usize) -> World {
        let mut world = World::with_options(shards, self.options.clone());
        // Some of the runs use a node that serves every second slot of a cluster.
        if shards == 2 && fragment.is_multiple_of(2) {
            world.serve_one_slot_in(2);
        }
        world
    }

    fn play_steps(&self, shards: u16, fragment: usize) {
        let mut world = self.world(shards, fragment);
        let mut numbers = HashMap::new();
        for (send, expect) in &self.steps {
            let send = with_numbers(send, &numbers);
            world.send(&send, fragment);
            world.complete_all();
            let received = std::mem::take(&mut world.received);
            compare(&send, expect, &received, &mut numbers, shards, fragment);
        }
    }

    fn play_stream(&self, shards: u16, fragment: usize) {
        let mut world = self.world(shards, fragment);
        let send: Vec<u8> = self.steps.iter().flat_map(|(send, _)| send).copied().collect();
        let expect: Vec<u8> = self.steps.iter().flat_map(|(_, expect)| expect).copied().collect();
        world.send(&send, fragment);
        world.complete_all();
        compare(&send, &expect, &world.received, &mut HashMap::new(), shards, fragment);
    }
}

fn compare(
    send: &[u8],
    expect: &[u8],
    received: &[u8],
    numbers: &mut HashMap<Vec<u8>, Vec<u8>>,
    shards: u16,
    fragment: usize,
) {
    assert!(
        matches(expect, received, numbers),
        "{shards} shards, fragments of {fragment}\nsent     {}\nexpected {}\nreceived {}",
        send.escape_ascii(),
        expect.escape_ascii(),
        received.escape_ascii(),
    );
}

fn matches(expect: &[u8], received: &[u8], numbers: &mut HashMap<Vec<u8>, Vec<u8>>) -> bool {
    let mut rest = received;
    let mut at = 0;
    while let Some((start, end)) = name_at(expect, at) {
        let Some(after) = rest.strip_prefix(&expect[at..start]) else { return false };
        let digits = after.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let number =
            numbers.entry(expect[start..end].to_vec()).or_insert_with(|| after[..digits].to_vec());
        if digits == 0 || number[..] != after[..digits] {
            return false;
        }
        rest = &after[digits..];
        at = end;
    }
    rest == &expect[at..]
}

fn with_numbers(send: &[u8], numbers: &HashMap<Vec<u8>, Vec<u8>>) -> Vec<u8> {
    let mut out = Vec::new();
    let mut at = 0;
    while let Some((start, end)) = name_at(send, at) {
        out.extend_from_slice(&send[at..start]);
        out.extend_from_slice(&numbers[&send[start..end]]);
        at = end;
    }
    out.extend_from_slice(&send[at..]);
    out
}

/// Finds the next `{name}`. Returns its start and end, including the braces.
fn name_at(text: &[u8], from: usize) -> Option<(usize, usize)> {
    let start = from + text[from..].iter().position(|&byte| byte == b'{')?;
    let end = start + text[start..].iter().position(|&byte| byte == b'}')?;
    Some((start, end + 1))
}
