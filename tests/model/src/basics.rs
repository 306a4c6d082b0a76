//! Types and functions that both models use.

pub type Epoch = u8;

/// Nodes, one bit each.
pub type Set = u8;

pub fn has(set: Set, node: usize) -> bool {
    set >> node & 1 != 0
}

/// A precondition of a step.
pub fn need(holds: bool) -> Option<()> {
    holds.then_some(())
}

pub fn spend(left: &mut u8) -> Option<()> {
    left.checked_sub(1).map(|less| *left = less)
}

/// A wrong rule that the checker must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mistake {
    Nothing,
    CommitIgnoresTerms,
    CommitIgnoresNumber,
    SourceResumesByItself,
    PromotesBeforeLeaseEnds,
    LeaseIgnoresTerm,
    ImportClearsNothing,
    ImportClearsPrimaryOnly,
    WaitsForRecordedReplicasOnly,
    ReportIgnoresTerm,
    CopiesIntoInSyncReplica,
    AnswersAfterDemotion,
    NeverCancels,
    RemovalKeepsTerm,
    AddsBeforeWaiting,
    RestartsAfterReady,
    RestartKeepsRecords,
    VoterForgetsPromise,
    VoterForgetsRecord,
    ReusesBallot,
    IgnoresAcceptedRecord,
    TrustsAcceptedRecord,
    NewVotersDecide,
    KeepsBallotForNewVoters,
    AnswersFromCommittedRecord,
    IgnoresVotersTerm,
    ConfigurationsMixed,
}
