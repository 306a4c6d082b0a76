//! Runs a [`Comparison`] of this node and another one, with threads and the real time.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Instant;

use super::moved::ImportComparison;
use super::steps::{Comparison, ComparisonStep, NodeAnswer, NodeQuery};
use super::{ComparedNode, ProgressCallback, Report, VerifyError, replica};
use crate::limits::VERIFY_WORKING_EVERY;

/// Compares the node `here` with `there`, one of which follows the other. `on_progress` receives
/// the number of records that this node has processed.
///
/// Cost: a checksum of every record on both nodes, 256 KiB on the connection, and 25 bytes for each
/// record of a slot that differs. Memory: lists of several hundred thousand records.
pub fn compare(
    here: &mut dyn ComparedNode,
    there: &mut dyn ComparedNode,
    on_progress: ProgressCallback<'_>,
) -> Result<Report, VerifyError> {
    let (own, other) = (here.position()?, there.position()?);
    here.hash_as(other.seed);
    let is_primary_here = match (own.applied_of(&other), other.applied_of(&own)) {
        (Some(_), _) => false,
        (None, Some(_)) => true,
        (None, None) => return Err(VerifyError::Unrelated),
    };
    let nodes = Nodes { here, there, is_primary_here };
    nodes.run(replica::comparison(), |records| on_progress(records.unwrap_or(0)))
}

/// Runs the comparison of an import on its target.
pub fn compare_import(
    import: &ImportComparison,
    source: &mut dyn ComparedNode,
    target: &mut dyn ComparedNode,
    has_digests: bool,
) -> Result<Report, VerifyError> {
    let nodes = Nodes { here: target, there: source, is_primary_here: false };
    nodes.run(import.begin(has_digests), |records| import.note_progress(records.is_some()))
}

struct Nodes<'a> {
    here: &'a mut dyn ComparedNode,
    there: &'a mut dyn ComparedNode,
    is_primary_here: bool,
}

impl Nodes<'_> {
    /// `on_progress` receives the records that this node has processed, or `None` before a pause.
    /// Its error ends the comparison.
    fn run(
        mut self,
        mut comparison: Comparison,
        mut on_progress: impl FnMut(Option<u64>) -> Result<(), VerifyError>,
    ) -> Result<Report, VerifyError> {
        let (began, mut answers) = (Instant::now(), [None, None]);
        loop {
            answers = match comparison.resume(answers, began.elapsed()) {
                ComparisonStep::Ask(queries) => {
                    let queries = self.ordered(queries);
                    let answers = self.ask(queries, &mut |records| on_progress(Some(records)))?;
                    self.ordered(answers)
                }
                ComparisonStep::Pause(time) => {
                    on_progress(None)?;
                    thread::sleep(time);
                    [None, None]
                }
                ComparisonStep::Done(result) => return result,
            };
        }
    }

    /// Converts between the order of a comparison and that of the other node and this one.
    fn ordered<T>(&self, [one, other]: [T; 2]) -> [T; 2] {
        if self.is_primary_here { [other, one] } else { [one, other] }
    }

    /// Asks the other node and this one. They work at the same time if that may take long.
    fn ask(
        &mut self,
        [theirs, own]: [Option<NodeQuery>; 2],
        on_progress: ProgressCallback<'_>,
    ) -> Result<[Option<NodeAnswer>; 2], VerifyError> {
        let Self { here, there, .. } = self;
        let is_short = matches!(own, None | Some(NodeQuery::Position));
        let (working, has_ended) = mpsc::channel::<()>();
        let ask_there = move || {
            let answer = theirs.map(|query| query.ask(*there, &mut |_| Ok(()))).transpose()?;
            // The other node closes a connection that stays silent.
            while !is_short
                && has_ended.recv_timeout(VERIFY_WORKING_EVERY) == Err(RecvTimeoutError::Timeout)
            {
                there.position()?;
            }
            Ok::<_, VerifyError>(answer)
        };
        let ask_here = move || {
            let _working = working;
            own.map(|query| query.ask(*here, on_progress)).transpose()
        };
        if is_short {
            return Ok([ask_there()?, ask_here()?]);
        }
        thread::scope(|scope| {
            let (theirs, own) = (scope.spawn(ask_there), ask_here());
            let (theirs, own) = (theirs.join().expect("a panic ends the process"), own?);
            Ok([theirs?, own])
        })
    }
}
