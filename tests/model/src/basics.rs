//! Types and functions that all models use.

pub type Epoch = u8;

/// A set of nodes, with one bit for each.
pub type NodeSet = u8;

pub fn has(set: NodeSet, node: usize) -> bool {
    set >> node & 1 != 0
}

/// A precondition of a step. Returns `None` if it does not hold.
pub fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

/// Takes one from a budget. Returns `None` if it is exhausted.
pub fn spend(budget: &mut u8) -> Option<()> {
    budget.checked_sub(1).map(|less| *budget = less)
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
    TokenLacksEpoch,
    GrantsWithoutLease,
    RenewsWhileQuiet,
    RenewalShortens,
    ReleaseIgnoresToken,
    CopyEndsEarly,
    AsyncFailoverIsNotQuiet,
    LostGroupIsNotQuiet,
    PartialLoadIsNotQuiet,
    ModeChangeIsNotQuiet,
    LowerTtlIsForgotten,
    MoveEndsQuiet,
    QuietCountsFromCommit,
    QuietIgnoresLease,
    QuietForgetsDuration,
}
