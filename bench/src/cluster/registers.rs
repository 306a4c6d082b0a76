//! Checks whether the history of one key is linearizable: whether each operation could have
//! happened at one moment between its request and its reply.
//!
//! Every write has a unique value, so the check needs no search (Gibbons and Korach, "Testing
//! shared memories", 1997). No other write can come between a write and the reads that returned its
//! value. So the operations of any two values must not be forced to interleave:
//!
//! ```text
//! time      ------------------------------->
//! value 1   [write]              [read]          neither order is possible: 2 was written after 1,
//! value 2              [write]                   and 1 was read after 2
//! ```
//!
//! If no two values contradict each other, no longer cycle of values does.

use std::collections::{BTreeMap, HashSet};

/// An operation on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegisterOperation {
    /// The kind of operation.
    pub action: RegisterAction,
    /// The value that was written or returned. Each write has a different one.
    pub value: u64,
    /// When the request was sent, in any unit.
    pub sent: u64,
    /// When the reply arrived.
    pub replied: u64,
}

/// The action of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegisterAction {
    /// A write that was acknowledged.
    Write,
    /// A write that may or may not have been executed. A failover can undo it after it was read, so
    /// the checker ignores it and its reads.
    WriteInDoubt,
    /// A read.
    Read,
}

/// The operations with the same value.
#[derive(Clone, Copy, Debug)]
struct Block {
    written: Option<RegisterOperation>,
    /// The earliest reply and the latest request of these operations.
    first_replied: u64,
    last_sent: u64,
    first_read_replied: u64,
}

/// Returns the first contradiction in the history of a key, or `None` if it is linearizable. Cost:
/// a comparison for each pair of values.
pub fn find_contradiction(operations: &[RegisterOperation]) -> Option<String> {
    let in_doubt: HashSet<u64> = operations
        .iter()
        .filter(|operation| operation.action == RegisterAction::WriteInDoubt)
        .map(|operation| operation.value)
        .collect();
    let certain: Vec<_> = operations
        .iter()
        .filter(|operation| !in_doubt.contains(&operation.value))
        .copied()
        .collect();
    compare_values(&certain)
}

fn compare_values(operations: &[RegisterOperation]) -> Option<String> {
    let mut blocks = BTreeMap::<u64, Block>::new();
    for operation in operations {
        blocks.entry(operation.value).or_insert(Block::EMPTY).add(operation);
    }
    for (value, block) in &blocks {
        let Some(written) = block.written else {
            return Some(format!("a read returned {value}, which was not written"));
        };
        if block.first_read_replied < written.sent {
            return Some(format!("a read returned {value} before it was written"));
        }
    }
    blocks.iter().enumerate().find_map(|(index, (value, block))| {
        let mut earlier = blocks.iter().take(index);
        let (other, _) = earlier.find(|(_, other)| block.contradicts(other))?;
        Some(format!("{value} and {other}: each was seen after the other was replaced"))
    })
}

impl Block {
    const EMPTY: Block = Block {
        written: None,
        first_replied: u64::MAX,
        last_sent: 0,
        first_read_replied: u64::MAX,
    };

    fn add(&mut self, operation: &RegisterOperation) {
        self.first_replied = self.first_replied.min(operation.replied);
        self.last_sent = self.last_sent.max(operation.sent);
        match operation.action {
            RegisterAction::Read => {
                self.first_read_replied = self.first_read_replied.min(operation.replied);
            }
            _ => self.written = Some(*operation),
        }
    }

    /// Whether neither block can precede the other.
    fn contradicts(&self, other: &Block) -> bool {
        self.first_replied < other.last_sent && other.first_replied < self.last_sent
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

    /// Tries all orders of the operations.
    fn has_order(left: &[RegisterOperation], value: Option<u64>) -> bool {
        let can_be_next = |next: &RegisterOperation| {
            left.iter().all(|other| other.replied >= next.sent)
                && (next.action == RegisterAction::Write || value == Some(next.value))
        };
        left.is_empty()
            || (0..left.len()).filter(|at| can_be_next(&left[*at])).any(|at| {
                let mut rest = left.to_vec();
                let next = rest.remove(at);
                has_order(&rest, Some(next.value))
            })
    }

    #[test]
    fn the_result_is_that_of_an_exhaustive_search() {
        let mut random = Random::new(1);
        let mut counts = [0; 2];
        for _ in 0..20_000 {
            let writes = 1 + random.below(3);
            let operations: Vec<RegisterOperation> = (0..writes + random.below(4))
                .map(|number| {
                    let sent = u64::from(random.below(12));
                    let (action, value) = match number < writes {
                        true => (RegisterAction::Write, number),
                        false => (RegisterAction::Read, random.below(writes)),
                    };
                    let replied = sent + u64::from(random.below(6));
                    RegisterOperation { action, value: value.into(), sent, replied }
                })
                .collect();
            let contradiction = find_contradiction(&operations);
            let expected = has_order(&operations, None);
            assert_eq!(contradiction.is_none(), expected, "{contradiction:?}: {operations:?}");
            counts[usize::from(expected)] += 1;
        }
        assert!(counts.iter().all(|count| *count > 2_000), "both results are tested: {counts:?}");
    }

    #[test]
    fn writes_in_doubt_are_ignored_and_unknown_values_are_contradictions() {
        let operation =
            |action, value, sent| RegisterOperation { action, value, sent, replied: sent + 1 };
        let mut operations = vec![
            operation(RegisterAction::Write, 1, 0),
            operation(RegisterAction::WriteInDoubt, 2, 10),
            operation(RegisterAction::Read, 2, 20),
            operation(RegisterAction::Read, 1, 30),
        ];
        assert_eq!(find_contradiction(&operations), None, "a failover has undone it");
        operations[1].action = RegisterAction::Write;
        assert!(find_contradiction(&operations).is_some(), "an acknowledged write was lost");
        operations[1].value = 3;
        assert!(find_contradiction(&operations).is_some(), "nobody wrote 2");
    }
}
