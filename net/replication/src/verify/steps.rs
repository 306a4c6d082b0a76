//! A comparison as a state machine: answers and the time go in, and the next step comes out.
//!
//! The rules are `async` functions, so that they read from top to bottom. They await nothing but an
//! `Exchange`, and need no executor: [`Comparison::resume`] polls them once.

use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ringcache_engine::{Checksums, Cut, HashRange, KeyHash, SlotDigests, SlotSet, SlotSpan};

use super::{ComparedNode, List, NodePosition, ProgressCallback, Report, VerifyError};

/// A call of a [`ComparedNode`].
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the variants are methods of `ComparedNode`")]
pub enum NodeQuery {
    Position,
    Digests(Cut),
    DigestsOf(SlotSpan, Checksums, Cut),
    List(SlotSet, HashRange),
    ReadKeys(Vec<KeyHash>),
}

/// The answer to a [`NodeQuery`].
#[derive(Debug)]
pub enum NodeAnswer {
    /// The node's state.
    Position(NodePosition),
    /// Digests of slots.
    Digests(SlotDigests),
    /// Records; `None` if they are too many for one list.
    List(Option<List>),
}

impl NodeQuery {
    /// Makes the call.
    pub fn ask(
        &self,
        node: &mut dyn ComparedNode,
        on_progress: ProgressCallback<'_>,
    ) -> Result<NodeAnswer, VerifyError> {
        Ok(match self {
            Self::Position => NodeAnswer::Position(node.position()?),
            Self::Digests(cut) => NodeAnswer::Digests(node.digests(cut, on_progress)?),
            Self::DigestsOf(slots, checksums, cut) => {
                NodeAnswer::Digests(node.digests_of(*slots, *checksums, cut, on_progress)?)
            }
            Self::List(slots, range) => NodeAnswer::List(node.list(slots, *range, on_progress)?),
            Self::ReadKeys(hashes) => NodeAnswer::List(Some(node.read_keys(hashes, on_progress)?)),
        })
    }
}

/// What the owner of a [`Comparison`] must do next.
#[derive(Debug)]
pub enum ComparisonStep {
    /// Get the answers of the primary or source, and of the replica or target, in any order.
    Ask([Option<NodeQuery>; 2]),
    /// Let this time pass.
    Pause(Duration),
    /// The comparison has ended, and must not be resumed.
    Done(Result<Report, VerifyError>),
}

/// The comparison of two nodes. Call [`Comparison::resume`] without answers, and again after each
/// step. If a node fails to answer, drop it.
pub struct Comparison {
    rules: Pin<Box<dyn Future<Output = Result<Report, VerifyError>>>>,
    exchange: Rc<Exchange>,
}

impl Comparison {
    pub(super) fn new(
        rules: impl AsyncFnOnce(&Exchange) -> Result<Report, VerifyError> + 'static,
    ) -> Self {
        let exchange = Rc::<Exchange>::default();
        let shared = Rc::clone(&exchange);
        Self { rules: Box::pin(async move { rules(&shared).await }), exchange }
    }

    /// Continues with the answers of the last step. `at` is the time of a steady clock.
    pub fn resume(&mut self, answers: [Option<NodeAnswer>; 2], at: Duration) -> ComparisonStep {
        self.exchange.answers.set(answers);
        self.exchange.at.set(at);
        match self.rules.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => ComparisonStep::Done(result),
            Poll::Pending => self.exchange.step.take().expect("the rules await only steps"),
        }
    }
}

/// The only access of the rules to the nodes and to the time.
#[derive(Default)]
pub(super) struct Exchange {
    step: Cell<Option<ComparisonStep>>,
    answers: Cell<[Option<NodeAnswer>; 2]>,
    at: Cell<Duration>,
}

impl Exchange {
    pub fn now(&self) -> Duration {
        self.at.get()
    }

    pub async fn pause(&self, time: Duration) {
        self.take_step(ComparisonStep::Pause(time)).await;
    }

    /// Asks only the node with this index.
    pub async fn ask_one(&self, index: usize, query: NodeQuery) -> Result<NodeAnswer, VerifyError> {
        let mut queries = [None, None];
        queries[index] = Some(query);
        self.take_step(ComparisonStep::Ask(queries)).await[index]
            .take()
            .ok_or(VerifyError::Unexpected)
    }

    /// Asks both nodes, and converts their answers.
    pub async fn ask<T>(
        &self,
        queries: [NodeQuery; 2],
        convert: fn(NodeAnswer) -> Result<T, VerifyError>,
    ) -> Result<[T; 2], VerifyError> {
        match self.take_step(ComparisonStep::Ask(queries.map(Some))).await {
            [Some(one), Some(other)] => Ok([convert(one)?, convert(other)?]),
            _ => Err(VerifyError::Unexpected),
        }
    }

    pub async fn positions(&self) -> Result<[NodePosition; 2], VerifyError> {
        self.ask([NodeQuery::Position, NodeQuery::Position], NodeAnswer::into_position).await
    }

    /// Returns `None` if one of the lists would be too long.
    pub async fn lists(&self, query: NodeQuery) -> Result<Option<[List; 2]>, VerifyError> {
        let [one, other] = self.ask([query.clone(), query], NodeAnswer::into_list).await?;
        Ok(one.zip(other).map(Into::into))
    }

    pub async fn read_keys(&self, hashes: Vec<KeyHash>) -> Result<[List; 2], VerifyError> {
        self.lists(NodeQuery::ReadKeys(hashes)).await?.ok_or(VerifyError::Unexpected)
    }

    async fn take_step(&self, step: ComparisonStep) -> [Option<NodeAnswer>; 2] {
        let mut step = Some(step);
        let poll = |_: &mut Context<'_>| match step.take() {
            Some(step) => {
                self.step.set(Some(step));
                Poll::Pending
            }
            None => Poll::Ready(self.answers.take()),
        };
        std::future::poll_fn(poll).await
    }
}

impl NodeAnswer {
    pub(super) fn into_position(self) -> Result<NodePosition, VerifyError> {
        if let Self::Position(position) = self {
            Ok(position)
        } else {
            Err(VerifyError::Unexpected)
        }
    }

    pub(super) fn into_digests(self) -> Result<SlotDigests, VerifyError> {
        if let Self::Digests(digests) = self { Ok(digests) } else { Err(VerifyError::Unexpected) }
    }

    fn into_list(self) -> Result<Option<List>, VerifyError> {
        if let Self::List(list) = self { Ok(list) } else { Err(VerifyError::Unexpected) }
    }
}
