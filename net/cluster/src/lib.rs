//! The part of a Ringcache cluster that does no I/O: nodes agree on which of them serves which
//! slots.
//!
//! Everything here is a state machine. Messages, the time and random numbers are arguments;
//! messages and writes to the disk are return values. So a whole cluster runs in one thread, from
//! one seed: see `tests/simulation`.
//!
//! - [`Topology`] is the record that the nodes agree on.
//! - [`Voter`] and [`Proposer`] are the Paxos register that stores it. An external store, such as
//!   etcd, can take its place: see [`StoreRequest`].
//! - [`plan`] computes the next record from the current one and from the reports of the nodes.
//! - [`ClusterNode`] uses all of them and decides which slots its node serves.
//! - [`duties`] keeps the replicas of a primary in sync, and moves slots.
//! - [`locks`] decides when a lock may be granted, and with which token.
//! - [`reads`] decides when a copy or a replica may answer a read.
//! - [`verdict`] judges the health of the cluster.
//! - [`status`], [`settings`] and [`move_plan`] present all this to operators.
//!
//! The modules are in layers. Each uses only modules that are listed before it:
//!
//! ```text
//! ids timing random format        identifiers, timeouts, seeded random numbers, formats
//! troubles                        failures between nodes whose heartbeats arrive
//! staleness                       writes that a group may have missed
//! fields location                 the fields of format 3; which nodes fail together
//! topology                        the record: nodes, groups, slots, hand-overs, settings
//! hashing listing                 slots from the clients' hash, and the clients' list of servers
//! change flapping retries         differences between topologies, and how often they may happen
//! locks                           fencing tokens, and the slots that may grant a lock
//! settings declarations           the settings as text, and the flags that declare them
//! reads                           reads from copies and replicas, and the topology of a proxy
//! heartbeat difference            the reports that nodes send to the voters
//! absence                         clients whose commands stay away from a group
//! register store                  where the topology is stored: Paxos, or an external store
//! lease ownership observations    one node's lease, its slots, and its view of the other nodes
//! pauses                          whether it has run without a pause
//! contacts standing               the addresses that answer it, and whether it may vote
//! room                            what a group can hold, and which moves may evict
//! probes survey                   whom it hears in a large cluster, and what voters pass on
//! restart                         its claim on the role whose records it has saved
//! warming                         the slots whose missing keys it may read from other servers
//! plan command                    changes of the topology: by the leader, by an operator
//! node                            the state machine that combines all of the above
//! duties                          in-sync sets and moves: what the topology asks of the records
//! encoding                        the bytes of topologies, messages and the voter file
//! verdict                         which keys fail, what is at risk, and what helps
//! departure                       what must happen before a node may be stopped
//! status move_plan                texts and results for operators
//! ```
//!
//! `docs/internals/cluster.md` explains the protocol. "Section N" in a comment refers to that page.
#![forbid(unsafe_code)]

mod absence;
mod change;
mod command;
mod contacts;
mod declarations;
mod departure;
mod difference;
pub mod duties;
mod encoding;
mod fields;
mod flapping;
mod format;
mod hashing;
mod heartbeat;
mod ids;
mod lease;
mod listing;
mod location;
pub mod locks;
pub mod move_plan;
mod node;
mod observations;
mod ownership;
mod pauses;
mod plan;
mod probes;
mod random;
pub mod reads;
mod register;
mod restart;
mod retries;
mod room;
pub mod settings;
mod staleness;
mod standing;
pub mod status;
mod store;
mod survey;
pub mod timing;
mod topology;
mod troubles;
pub mod verdict;
mod warming;

pub use change::TopologyChange;
pub use command::{PlacementCommand, PlacementError};
pub use declarations::Declarations;
pub use departure::Departure;
pub use difference::MoveDifference;
pub use encoding::{
    DecodeError, Envelope, FRAME_HEADER_BYTES, MESSAGE_HEAD_BYTES, REFUSAL_BYTES, VOTER_FILE_BYTES,
    VOTER_FILE_BYTES_MAX, VoterFile, VoterFileWrite, move_message_bytes,
};
pub use fields::{FollowerReport, NodeProfile, TierReport, check_zone};
pub use format::{
    FormatMismatch, FormatRange, HeartbeatFields, MemberFields, OptionalFields,
    READS as READS_FORMAT, SettingFields, TopologyFields, WIDE as FIELDS_FORMAT,
};
pub use hashing::{SERVERS_MAX, SlotRule};
pub use heartbeat::{
    CopyProgress, Heartbeat, HeartbeatAnswer, InSyncRequest, Intent, NodeActivity, NodeLoad,
    NodeReport, RequestRate, SettingsRequest, Silence,
};
pub use ids::{Address, ClusterId, Epoch, GroupId, MachineId, NodeId, Time, VoterId, host};
pub use listing::listed_address;
pub use node::{
    ClusterMessage, ClusterNode, Effect, HashingConflict, Introduction, NodeOptions, OwnReport,
    RecoveryError, SharedName, StopError, WaitReason,
};
pub use observations::Observations;
pub use ownership::{Assignment, Deposition, ServedSlots, WriteRule};
pub use plan::{FormatTooOld, Founder, NodeFormats, first_topology, forecast, plan};
pub use probes::PROBES_PER_ROUND;
pub use register::{
    AcceptedProposal, Ballot, Proposer, ProposerEvent, RegisterReply, RegisterRequest, VoteOutcome,
    Voter, VoterState, VoterWrite,
};
pub use restart::{Claim, DropReason, NoClaim};
pub use staleness::{CommandCounts, StaleCause, StaleGroup};
pub use store::{Revision, StoreContent, StoreReply, StoreRequest};
pub use survey::{SurveyScope, VoterSurvey};
pub use topology::{
    Balancing, ControlPlane, Group, Handover, HandoverToken, IndexedList, Member, MoveReason,
    Placement, Settings, SlotMap, SlotPin, SlotRange, Topology, Transfer, VoterEntry,
    WithoutMajority, limits,
};
pub use troubles::LinkTrouble;
pub use warming::WarmingReport;
