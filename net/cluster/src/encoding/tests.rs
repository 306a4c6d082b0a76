//! Goal: every message and voter state survives its encoding, no bytes cause a panic, and a voter
//! file has the last confirmed state whatever happens to the write after it.

use std::sync::Arc;

use super::message::message_bytes_max;
use super::voter_file::read_state;
use super::*;
use crate::limits::{FOUNDERS_MAX, VOTERS_MAX};
use crate::random::Random;
use crate::{
    AcceptedProposal, Ballot, ClusterId, ClusterMessage, CopyProgress, Founder, GroupId,
    HandoverToken, Heartbeat, HeartbeatAnswer, InSyncRequest, Intent, Introduction, NodeActivity,
    NodeId, NodeLoad, NodeReport, Placement, RegisterReply, RegisterRequest, RequestRate, Settings,
    SettingsRequest, Silence, SurveyScope, TopologyChange, VoteOutcome, VoterId, VoterState,
    VoterSurvey, first_topology,
};

const FORMATS: FormatRange = FormatRange::KNOWN;

/// Creates random values of everything that is encoded, for one format.
pub(super) struct Source(Random, u16);

impl Source {
    pub fn new(seed: u64, format: u16) -> Self {
        Self(Random::new(seed), format)
    }

    fn fields<Owner>(&mut self) -> OptionalFields<Owner> {
        let count_max = if self.1 < format::WIDE { 0 } else { 2 };
        let field = |source: &mut Self| (source.number() as u16, source.list(5, |_| 0xfe));
        let fields = self.list(count_max, field).into_iter().collect();
        OptionalFields::from_decoded(fields)
    }

    /// A message in any format.
    fn envelope(&mut self) -> Envelope {
        self.1 = FORMATS.oldest + self.0.below(3) as u16;
        Envelope::new(self.1, self.address(), self.message())
    }

    fn number(&mut self) -> u64 {
        self.0.next()
    }

    fn option<T>(&mut self, create: impl FnOnce(&mut Self) -> T) -> Option<T> {
        (self.0.below(2) == 0).then(|| create(self))
    }

    fn list<T>(&mut self, count_max: usize, create: impl Fn(&mut Self) -> T) -> Vec<T> {
        (0..self.0.below(count_max as u64 + 1)).map(|_| create(self)).collect()
    }

    fn address(&mut self) -> Address {
        format!("host-{}:{}", self.0.below(9), self.0.below(65536)).into()
    }

    fn founder(&mut self) -> Founder {
        Founder {
            node: NodeId(self.number()),
            voter: VoterId(self.number()),
            address: self.address(),
            client_port: self.number() as u16,
            is_witness: self.0.below(9) == 0,
        }
    }

    fn introduction(&mut self) -> Introduction {
        let (founder, listed) = (self.founder(), self.list(FOUNDERS_MAX, Self::address));
        Introduction { founder, listed, fields: self.fields() }
    }

    fn settings(&mut self) -> Settings {
        Settings {
            replicas: self.0.below(3) as u8,
            is_semi_sync: self.0.below(2) == 0,
            fields: self.fields(),
            ..Settings::default()
        }
    }

    pub fn topology(&mut self) -> Arc<Topology> {
        let mut founders = vec![Founder { is_witness: false, ..self.founder() }];
        founders.extend(self.list(7, Self::founder));
        let (cluster, settings) = (ClusterId(self.number()), self.settings());
        let mut topology = first_topology(cluster, &founders, settings);
        (topology.format, topology.fields) = (self.1, self.fields());
        topology.nodes.iter_mut().for_each(|node| node.fields = self.fields());
        topology.voters.iter_mut().for_each(|voter| voter.fields = self.fields());
        Arc::new(topology)
    }

    fn ballot(&mut self) -> Ballot {
        Ballot { counter: self.number(), node: NodeId(self.number()) }
    }

    pub fn accepted(&mut self) -> AcceptedProposal {
        AcceptedProposal { ballot: self.ballot(), topology: self.topology() }
    }

    fn token(&mut self) -> HandoverToken {
        let (number, source_term, target_term) = (self.number(), self.number(), self.number());
        HandoverToken { number, source_term, target_term }
    }

    fn rate(&mut self) -> RequestRate {
        RequestRate { requests: self.number(), bytes: self.number() }
    }

    fn activity(&mut self) -> NodeActivity {
        let [record_bytes, memory_bytes, handover, received_bytes, expected_bytes] =
            [(); 5].map(|()| self.number());
        NodeActivity {
            load: NodeLoad { rate: self.rate(), cpu_percent: 7, record_bytes, memory_bytes },
            copy: self.option(|_| CopyProgress { handover, received_bytes, expected_bytes }),
        }
    }

    fn heartbeat(&mut self) -> Heartbeat {
        let founder = self.founder();
        Heartbeat {
            cluster: ClusterId(self.number()),
            node: founder.node,
            address: founder.address,
            client_port: founder.client_port,
            voter: self.option(|source| VoterId(source.number())),
            is_witness: founder.is_witness,
            format: self.number() as u16,
            number: self.number(),
            epoch: self.number(),
            node_term: self.option(Self::number),
            voters_term: self.number(),
            is_deaf: self.0.below(2) == 0,
            report: NodeReport {
                intent: [Intent::Stay, Intent::Restart, Intent::Exit][self.0.below(3) as usize],
                position: self.number(),
                in_sync: self.option(|source| InSyncRequest {
                    group: GroupId(
                        source.number() as u16 >> if source.1 < format::WIDE { 8 } else { 0 },
                    ),
                    term: source.number(),
                    replicas: source
                        .list(FOUNDERS_MAX, |source| NodeId(source.number()))
                        .into_iter()
                        .collect(),
                }),
                ready: self.option(Self::token),
                activity: self.activity(),
                hot_slots: self.list(16, |source| (source.0.below(16384) as u16, source.rate())),
                stalled: self.option(Self::token),
                settings: self.option(|source| SettingsRequest {
                    term: source.number(),
                    settings: source.settings(),
                    placement: Placement {
                        drained: [NodeId(source.number())].into(),
                        pins: vec![],
                    },
                }),
            },
            silence: Silence {
                nodes: self
                    .list(FOUNDERS_MAX, |source| NodeId(source.number()))
                    .into_iter()
                    .collect(),
                voters: self
                    .list(VOTERS_MAX, |source| VoterId(source.number()))
                    .into_iter()
                    .collect(),
            },
            fields: self.fields(),
        }
    }

    fn outcome(&mut self) -> VoteOutcome {
        match self.0.below(3) {
            0 => VoteOutcome::Promised(self.option(Self::accepted)),
            1 => VoteOutcome::Accepted,
            _ => VoteOutcome::Rejected { promised: self.ballot(), committed: self.topology() },
        }
    }

    fn message(&mut self) -> ClusterMessage {
        match self.0.below(if self.1 < format::LARGE { 8 } else { 13 }) {
            8 => {
                let (base, next) = (self.topology(), self.topology());
                ClusterMessage::Change(TopologyChange::between(&base, &next).into())
            }
            9 => ClusterMessage::Newer(ClusterId(self.number()), self.number()),
            10 => ClusterMessage::ChangeQuery(self.number()),
            11 => ClusterMessage::SurveyQuery(SurveyScope::All),
            12 => ClusterMessage::Survey(Arc::new(VoterSurvey {
                cluster: ClusterId(self.number()),
                scope: SurveyScope::Remarkable,
                is_complete: self.0.below(2) == 0,
                oldest_epoch: self.number(),
                heartbeats: self.list(3, |it| (it.heartbeat(), Duration::from_millis(70))),
            })),
            7 => ClusterMessage::Activities(
                self.list(9, |source| (NodeId(source.number()), source.activity())),
            ),
            0 => ClusterMessage::Inquiry(self.introduction()),
            1 => ClusterMessage::NoCluster {
                to: NodeId(self.number()),
                introduction: self.introduction(),
            },
            2 => ClusterMessage::Topology(self.topology()),
            3 => ClusterMessage::Heartbeat(Box::new(self.heartbeat())),
            4 => ClusterMessage::HeartbeatAnswer(HeartbeatAnswer {
                voter: VoterId(self.number()),
                node: NodeId(self.number()),
                number: self.number(),
                renews_lease: self.0.below(2) == 0,
            }),
            5 => ClusterMessage::Request(RegisterRequest {
                ballot: self.ballot(),
                base: self.topology(),
                proposal: self.option(Self::topology),
            }),
            _ => ClusterMessage::Reply(RegisterReply {
                voter: VoterId(self.number()),
                ballot: self.ballot(),
                epoch: self.number(),
                outcome: self.outcome(),
            }),
        }
    }

    pub fn state(&mut self) -> VoterState {
        VoterState {
            id: VoterId(self.number()),
            committed: self.option(Self::topology),
            promised: self.ballot(),
            accepted: self.option(Self::accepted),
        }
    }

    /// Changes some bytes, or removes the end.
    fn damage(&mut self, bytes: &mut Vec<u8>) {
        for _ in 0..=self.0.below(3) {
            let at = self.0.below(bytes.len() as u64) as usize;
            bytes[at] = [self.0.next() as u8, 0, 1, 0xff][self.0.below(4) as usize];
        }
        if self.0.below(4) == 0 {
            bytes.truncate(self.0.below(bytes.len() as u64 + 1) as usize);
        }
    }
}

#[test]
fn messages_are_read_as_they_were_written() {
    let mut source = Source::new(1, 2);
    for _ in 0..3_000 {
        let envelope = source.envelope();
        let frame = envelope.encode();
        let header = frame.first_chunk().expect("a frame has a header");
        assert_eq!(Envelope::frame_bytes(header, FORMATS), Ok(frame.len()));
        assert_eq!(Envelope::decode(&frame, FORMATS), Ok(envelope));
    }
}

/// A changed payload is refused, or is the only encoding of another message. A changed frame is
/// always refused, because of its checksum.
#[test]
fn changed_bytes_are_refused_or_mean_something_else() {
    let mut source = Source::new(2, 2);
    let (mut accepted, mut refused) = (0, 0);
    for _ in 0..20_000 {
        let envelope = source.envelope();
        let original = envelope.encode();
        let mut frame = original.clone();
        source.damage(&mut frame);
        assert!(frame == original || Envelope::decode(&frame, FORMATS).is_err());
        let Some(payload) = frame.get(FRAME_HEADER_BYTES..) else { continue };
        match Envelope::decode_payload(payload, FORMATS) {
            Ok(envelope) => {
                assert_eq!(&envelope.encode()[FRAME_HEADER_BYTES..], payload);
                accepted += 1;
            }
            Err(_) => refused += 1,
        }
        let noise: Vec<u8> = (0..source.0.below(200)).map(|_| source.0.next() as u8).collect();
        assert!(Envelope::decode(&noise, FORMATS).is_err());
        let _ = read_state(payload, FORMATS);
    }
    assert!(accepted > 1_000 && refused > 1_000, "{accepted} accepted, {refused} refused");
}

/// The topologies have fields that this version does not know.
#[test]
fn a_change_gives_its_result_only_with_its_base() {
    let mut source = Source::new(5, format::LARGE);
    for _ in 0..300 {
        let (base, other) = (source.topology(), source.topology());
        let mut next = Topology { epoch: base.epoch + 1, ..Topology::clone(&base) };
        (next.nodes[0].term, next.nodes[0].fields) = (next.epoch, source.fields());
        let change = TopologyChange::between(&base, &next);
        assert!(change.apply(&base) == Some(next) && change.bytes() < 120, "{change:?}");
        // After a recovery, another topology can have the same epoch.
        let mut twin = Topology::clone(&base);
        twin.nodes[0].client_port ^= 1;
        assert_eq!(change.apply(&twin), None);
        assert_eq!(TopologyChange::between(&base, &other).apply(&base).as_ref(), Some(&*other));
    }
}

#[test]
fn longest_messages_are_accepted() {
    let address: Address = "a".repeat(ADDRESS_BYTES_MAX).into();
    let mut source = Source::new(3, 2);
    let founder = Founder { address: address.clone(), ..source.founder() };
    let listed = vec![address.clone(); FOUNDERS_MAX];
    let introduction = Introduction { founder, listed, fields: source.fields() };
    let envelope = Envelope::new(2, address, ClusterMessage::Inquiry(introduction));
    assert_eq!(Envelope::decode(&envelope.encode(), FORMATS), Ok(envelope));
    for format in [2, 3, 4] {
        let mut too_long = Writer { format, ..Writer::default() };
        too_long.u64(message_bytes_max(format) as u64 + 1).u16(format);
        let head = too_long.bytes.first_chunk().expect("it is a head");
        assert_eq!(Envelope::frame_bytes(head, FORMATS), Err(DecodeError::Size));
    }
}

/// Writes states to a file. Some writes are interrupted, fail, or reach the disk only in part.
/// With odd seeds, the format changes, so the file is replaced.
#[test]
fn voter_file_survives_interrupted_writes() {
    for seed in 0..300 {
        let mut source = Source::new(seed, 2);
        let mut disk = vec![0; VOTER_FILE_BYTES];
        let (mut confirmed, mut unconfirmed): (Option<VoterState>, _) = (None, vec![]);
        let (mut file, _) = VoterFile::read(&disk, FORMATS).expect("it is empty");
        for _ in 0..20 {
            source.1 = 2 + source.0.below(1 + seed % 2) as u16;
            let state = source.state();
            let is_whole = source.0.below(3) > 0;
            let mut is_renamed = false;
            match file.next_write(&state) {
                VoterFileWrite::Half { at, bytes } => {
                    let part = source.0.below(bytes.len() as u64) as usize;
                    let written = if is_whole { bytes.len() } else { part };
                    disk[at as usize..][..written].copy_from_slice(&bytes[..written]);
                }
                // The sync of the directory can fail after the rename.
                VoterFileWrite::Replace(bytes) if is_whole || source.0.below(2) == 0 => {
                    (disk, is_renamed) = (bytes, true);
                }
                VoterFileWrite::Replace(_) => {}
            }
            unconfirmed.extend(is_renamed.then(|| state.clone()));
            if is_whole {
                confirmed = Some(state.clone());
                unconfirmed.clear();
                file.confirm();
            }
            if source.0.below(2) == 0 {
                let (read, found) = VoterFile::read(&disk, FORMATS).expect("one half is complete");
                // The missing bytes may have been there before.
                unconfirmed.push(state);
                let is_newer = unconfirmed.drain(..).any(|state| found == Some(state));
                assert!(found == confirmed || is_newer, "seed {seed}");
                (file, confirmed) = (read, found);
            }
        }
    }
}

#[test]
fn corrupted_and_newer_voter_files_are_refused() {
    let mut disk = vec![0; VOTER_FILE_BYTES];
    let (mut file, _) = VoterFile::read(&disk, FORMATS).expect("it is empty");
    for _ in 0..2 {
        let VoterFileWrite::Half { at, bytes } = file.next_write(&Source::new(4, 2).state()) else {
            panic!("format 2 needs no other file");
        };
        disk[at as usize..][..bytes.len()].copy_from_slice(&bytes);
        file.confirm();
    }
    let half = VOTER_FILE_BYTES / 2;
    let mut corrupted = disk.clone();
    (corrupted[20], corrupted[half + 20]) = (!disk[20], !disk[half + 20]);
    assert_eq!(VoterFile::read(&corrupted, FORMATS), Err(DecodeError::Checksum));
    let mut newer = Writer::frame(2);
    newer.u16(9).u64(0);
    let newer = newer.into_frame();
    disk[half..][..newer.len()].copy_from_slice(&newer);
    let mismatch = FormatMismatch { found: 9, readable: FormatRange { oldest: 1, newest: 2 } };
    assert_eq!(VoterFile::read(&disk, FORMATS), Err(DecodeError::VoterFile(mismatch)));
}
