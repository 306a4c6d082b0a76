//! Encodes and decodes the messages between the nodes of a cluster.

use super::{DecodeError, FRAME_HEADER_BYTES, Reader, Writer, open_frame, read_header};
use crate::change::TopologyChange;
use crate::format::{self, FormatRange};
use crate::heartbeat::{
    CopyProgress, Heartbeat, HeartbeatAnswer, InSyncRequest, Intent, NodeActivity, NodeLoad,
    NodeReport, RequestRate, SettingsRequest, Silence,
};
use crate::ids::{Address, ClusterId, GroupId, NodeId, VoterId};
use crate::node::{ClusterMessage, Introduction};
use crate::plan::Founder;
use crate::register::{AcceptedProposal, Ballot, RegisterReply, RegisterRequest, VoteOutcome};
use crate::survey::{SurveyScope, VoterSurvey};
use crate::topology::limits::{FOUNDERS_MAX, HOT_SLOTS_MAX, SLOTS, VOTERS_MAX, topology_bytes_max};
use crate::topology::{HandoverToken, Placement, Settings};

/// The first bytes of a message, which all formats share: the frame's header and the format.
pub const MESSAGE_HEAD_BYTES: usize = FRAME_HEADER_BYTES + 2;
/// Length of the result of [`FormatRange::encode_refusal`].
pub const REFUSAL_BYTES: usize = FRAME_HEADER_BYTES + 4;

/// Largest payload of a message: two topologies, and the fields of a request. An introduction with
/// the longest addresses and a heartbeat are smaller.
pub(super) const fn message_bytes_max(format: u16) -> usize {
    2 * topology_bytes_max(format) + 1024
}

/// A message with the address of its sender.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The format of its bytes.
    pub format: u16,
    /// The address of the sender, to which replies are sent.
    pub from: Address,
    /// The message.
    pub message: ClusterMessage,
}

impl Envelope {
    /// Wraps a message of a node that writes `format`. A message with a newer topology gets the
    /// format of that topology.
    pub fn new(format: u16, from: Address, message: ClusterMessage) -> Self {
        Self { format: message.newest_format().unwrap_or(format).max(format), from, message }
    }

    /// Returns the frame of this message.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Writer::frame(self.format);
        out.u16(self.format).address(&self.from);
        write_message(&mut out, &self.message);
        out.into_frame()
    }

    /// Returns the length of the whole frame that begins with `head`.
    ///
    /// Errors: its format is not one of `formats`; the length is not valid in that format.
    pub fn frame_bytes(
        head: &[u8; MESSAGE_HEAD_BYTES],
        formats: FormatRange,
    ) -> Result<usize, DecodeError> {
        let (header, format) = head.split_first_chunk().expect("a head begins with a header");
        let (length, _) = read_header(header);
        let valid = format.len()..=message_bytes_max(Reader::in_format(format, formats)?.format);
        valid.contains(&length).then_some(FRAME_HEADER_BYTES + length).ok_or(DecodeError::Size)
    }

    /// Reads a complete frame.
    ///
    /// Errors: the frame is truncated, corrupted or invalid; its format is not one of `formats`.
    pub fn decode(frame: &[u8], formats: FormatRange) -> Result<Self, DecodeError> {
        let head = frame.first_chunk().ok_or(DecodeError::Size)?;
        if frame.len() != Self::frame_bytes(head, formats)? {
            return Err(DecodeError::Size);
        }
        Self::decode_payload(open_frame(frame, frame.len())?, formats)
    }

    pub(super) fn decode_payload(
        payload: &[u8],
        formats: FormatRange,
    ) -> Result<Self, DecodeError> {
        let mut input = Reader::in_format(payload, formats)?;
        let (format, from) = (input.format, input.address()?);
        let envelope = Self { format, from, message: read_message(&mut input)? };
        input.end().map(|()| envelope)
    }
}

impl FormatRange {
    /// The answer of a node with these formats to a message in another one. These bytes are the
    /// same in all formats.
    pub fn encode_refusal(self) -> Vec<u8> {
        let mut out = Writer::frame(self.oldest);
        out.u16(self.oldest).u16(self.newest);
        out.into_frame()
    }

    /// Reads the formats of a node that has refused a message.
    ///
    /// Errors: the bytes are something else.
    pub fn decode_refusal(frame: &[u8; REFUSAL_BYTES]) -> Result<Self, DecodeError> {
        let mut input = Reader::new(open_frame(frame, REFUSAL_BYTES)?);
        Ok(Self { oldest: input.u16()?, newest: input.u16()? })
    }
}

fn write_message(out: &mut Writer, message: &ClusterMessage) {
    match message {
        ClusterMessage::Inquiry(introduction) => write_introduction(out.u8(0), introduction),
        ClusterMessage::NoCluster { to, introduction } => {
            write_introduction(out.u8(1).u64(to.0), introduction);
        }
        ClusterMessage::Topology(topology) => _ = out.u8(2).topology(topology),
        ClusterMessage::Heartbeat(heartbeat) => write_heartbeat(out.u8(3), heartbeat),
        ClusterMessage::HeartbeatAnswer(answer) => {
            out.u8(4)
                .u64(answer.voter.0)
                .u64(answer.node.0)
                .u64(answer.number)
                .flag(answer.renews_lease);
        }
        ClusterMessage::Request(request) => {
            out.u8(5).ballot(request.ballot).topology(&request.base);
            out.option(request.proposal.as_ref(), |out, proposal| _ = out.topology(proposal));
        }
        ClusterMessage::Reply(reply) => {
            out.u8(6).u64(reply.voter.0).ballot(reply.ballot).u64(reply.epoch);
            write_outcome(out, &reply.outcome);
        }
        ClusterMessage::Activities(all) => {
            out.u8(7).list(all, |out, (node, activity)| write_activity(out.u64(node.0), activity));
        }
        ClusterMessage::Change(change) => change.encode(out.u8(8)),
        ClusterMessage::Newer(cluster, epoch) => _ = out.u8(9).u64(cluster.0).u64(*epoch),
        ClusterMessage::ChangeQuery(epoch) => _ = out.u8(10).u64(*epoch),
        ClusterMessage::SurveyQuery(scope) => _ = out.u8(11).u8(*scope as u8),
        ClusterMessage::Survey(survey) => survey.encode(out.u8(12)),
    }
}

fn read_message(input: &mut Reader<'_>) -> Result<ClusterMessage, DecodeError> {
    let is_large = input.format >= format::LARGE;
    Ok(match input.u8()? {
        0 => ClusterMessage::Inquiry(read_introduction(input)?),
        1 => ClusterMessage::NoCluster {
            to: NodeId(input.u64()?),
            introduction: read_introduction(input)?,
        },
        2 => ClusterMessage::Topology(input.topology()?),
        3 => ClusterMessage::Heartbeat(Box::new(read_heartbeat(input)?)),
        4 => ClusterMessage::HeartbeatAnswer(HeartbeatAnswer {
            voter: VoterId(input.u64()?),
            node: NodeId(input.u64()?),
            number: input.u64()?,
            renews_lease: input.flag()?,
        }),
        5 => ClusterMessage::Request(RegisterRequest {
            ballot: input.ballot()?,
            base: input.topology()?,
            proposal: input.option(Reader::topology)?,
        }),
        6 => ClusterMessage::Reply(RegisterReply {
            voter: VoterId(input.u64()?),
            ballot: input.ballot()?,
            epoch: input.u64()?,
            outcome: read_outcome(input)?,
        }),
        7 => ClusterMessage::Activities(
            input.list(FOUNDERS_MAX, |input| Ok((NodeId(input.u64()?), read_activity(input)?)))?,
        ),
        8 if is_large => ClusterMessage::Change(TopologyChange::decode(input)?.into()),
        9 if is_large => ClusterMessage::Newer(ClusterId(input.u64()?), input.u64()?),
        10 if is_large => ClusterMessage::ChangeQuery(input.u64()?),
        11 if is_large => ClusterMessage::SurveyQuery(SurveyScope::decode(input)?),
        12 if is_large => ClusterMessage::Survey(VoterSurvey::decode(input)?.into()),
        _ => return Err(DecodeError::Invalid("unknown kind of message")),
    })
}

impl Writer {
    pub(super) fn ballot(&mut self, ballot: Ballot) -> &mut Self {
        self.u64(ballot.counter).u64(ballot.node.0)
    }

    pub(super) fn accepted(&mut self, accepted: Option<&AcceptedProposal>) {
        self.option(accepted, |out, accepted| {
            _ = out.ballot(accepted.ballot).topology(&accepted.topology)
        });
    }

    fn rate(&mut self, rate: RequestRate) -> &mut Self {
        self.u64(rate.requests).u64(rate.bytes)
    }

    fn token(&mut self, token: Option<HandoverToken>) -> &mut Self {
        self.option(token, |out, token| {
            out.u64(token.number).u64(token.source_term).u64(token.target_term);
        })
    }
}

impl Reader<'_> {
    pub(super) fn ballot(&mut self) -> Result<Ballot, DecodeError> {
        Ok(Ballot { counter: self.u64()?, node: NodeId(self.u64()?) })
    }

    pub(super) fn accepted(&mut self) -> Result<Option<AcceptedProposal>, DecodeError> {
        self.option(|input| {
            Ok(AcceptedProposal { ballot: input.ballot()?, topology: input.topology()? })
        })
    }

    fn rate(&mut self) -> Result<RequestRate, DecodeError> {
        Ok(RequestRate { requests: self.u64()?, bytes: self.u64()? })
    }

    fn token(&mut self) -> Result<Option<HandoverToken>, DecodeError> {
        self.option(|input| {
            let (number, source_term, target_term) = (input.u64()?, input.u64()?, input.u64()?);
            Ok(HandoverToken { number, source_term, target_term })
        })
    }
}

fn write_introduction(out: &mut Writer, introduction: &Introduction) {
    let Founder { node, voter, address, client_port, is_witness } = &introduction.founder;
    out.u64(node.0).u64(voter.0).address(address).u16(*client_port).flag(*is_witness);
    out.list(&introduction.listed, |out, address| _ = out.address(address));
    out.fields(&introduction.fields);
}

fn read_introduction(input: &mut Reader<'_>) -> Result<Introduction, DecodeError> {
    let founder = Founder {
        node: NodeId(input.u64()?),
        voter: VoterId(input.u64()?),
        address: input.address()?,
        client_port: input.u16()?,
        is_witness: input.flag()?,
    };
    Ok(Introduction {
        founder,
        listed: input.list(FOUNDERS_MAX, Reader::address)?,
        fields: input.fields()?,
    })
}

pub(super) fn write_heartbeat(out: &mut Writer, heartbeat: &Heartbeat) {
    out.u64(heartbeat.cluster.0)
        .u64(heartbeat.node.0)
        .address(&heartbeat.address)
        .u16(heartbeat.client_port);
    out.option(heartbeat.voter, |out, voter| _ = out.u64(voter.0));
    out.flag(heartbeat.is_witness).u16(heartbeat.format).u64(heartbeat.number).u64(heartbeat.epoch);
    out.option(heartbeat.node_term, |out, term| _ = out.u64(term));
    out.u64(heartbeat.voters_term).flag(heartbeat.is_deaf);
    write_report(out, &heartbeat.report);
    out.list(&heartbeat.silence.nodes, |out, node| _ = out.u64(node.0));
    out.list(&heartbeat.silence.voters, |out, voter| _ = out.u64(voter.0));
    out.fields(&heartbeat.fields);
}

pub(super) fn read_heartbeat(input: &mut Reader<'_>) -> Result<Heartbeat, DecodeError> {
    Ok(Heartbeat {
        cluster: ClusterId(input.u64()?),
        node: NodeId(input.u64()?),
        address: input.address()?,
        client_port: input.u16()?,
        voter: input.option(|input| input.u64().map(VoterId))?,
        is_witness: input.flag()?,
        format: input.u16()?,
        number: input.u64()?,
        epoch: input.u64()?,
        node_term: input.option(Reader::u64)?,
        voters_term: input.u64()?,
        is_deaf: input.flag()?,
        report: read_report(input)?,
        silence: Silence {
            nodes: input.set(input.entries_max(), |input| input.u64().map(NodeId))?,
            voters: input.set(VOTERS_MAX, |input| input.u64().map(VoterId))?,
        },
        fields: input.fields()?,
    })
}

fn write_report(out: &mut Writer, report: &NodeReport) {
    out.u8(report.intent as u8).u64(report.position);
    out.option(report.in_sync.as_ref(), |out, request| {
        out.small(request.group.0).u64(request.term);
        out.list(&request.replicas, |out, node| _ = out.u64(node.0));
    });
    out.token(report.ready).token(report.stalled);
    out.option(report.settings.as_ref(), |out, request| {
        request.settings.encode(out.u64(request.term));
        request.placement.encode(out);
    });
    write_activity(out, &report.activity);
    out.list(&report.hot_slots, |out, (slot, rate)| _ = out.u16(*slot).rate(*rate));
}

fn read_report(input: &mut Reader<'_>) -> Result<NodeReport, DecodeError> {
    Ok(NodeReport {
        intent: input.one_of([Intent::Stay, Intent::Restart, Intent::Exit])?,
        position: input.u64()?,
        in_sync: input.option(|input| {
            let (group, term) = (GroupId(input.small()?), input.u64()?);
            let replicas = input.set(input.entries_max(), |input| input.u64().map(NodeId))?;
            Ok(InSyncRequest { group, term, replicas })
        })?,
        ready: input.token()?,
        stalled: input.token()?,
        settings: input.option(|input| {
            let (term, settings) = (input.u64()?, Settings::decode(input)?);
            Ok(SettingsRequest { term, settings, placement: Placement::decode(input)? })
        })?,
        activity: read_activity(input)?,
        hot_slots: input.list(HOT_SLOTS_MAX, |input| match input.u16()? {
            slot @ ..SLOTS => Ok((slot, input.rate()?)),
            _ => Err(DecodeError::Invalid("a slot exceeds the key space")),
        })?,
    })
}

fn write_activity(out: &mut Writer, activity: &NodeActivity) {
    let NodeLoad { rate, cpu_percent, record_bytes, memory_bytes } = activity.load;
    out.rate(rate).u8(cpu_percent).u64(record_bytes).u64(memory_bytes);
    out.option(activity.copy, |out, copy| {
        out.u64(copy.handover).u64(copy.received_bytes).u64(copy.expected_bytes);
    });
}

fn read_activity(input: &mut Reader<'_>) -> Result<NodeActivity, DecodeError> {
    let (rate, cpu_percent) = (input.rate()?, input.u8()?);
    Ok(NodeActivity {
        load: NodeLoad {
            rate,
            cpu_percent,
            record_bytes: input.u64()?,
            memory_bytes: input.u64()?,
        },
        copy: input.option(|input| {
            let (handover, received_bytes) = (input.u64()?, input.u64()?);
            Ok(CopyProgress { handover, received_bytes, expected_bytes: input.u64()? })
        })?,
    })
}

fn write_outcome(out: &mut Writer, outcome: &VoteOutcome) {
    match outcome {
        VoteOutcome::Promised(accepted) => out.u8(0).accepted(accepted.as_ref()),
        VoteOutcome::Accepted => _ = out.u8(1),
        VoteOutcome::Rejected { promised, committed } => {
            _ = out.u8(2).ballot(*promised).topology(committed);
        }
    }
}

fn read_outcome(input: &mut Reader<'_>) -> Result<VoteOutcome, DecodeError> {
    match input.u8()? {
        0 => input.accepted().map(VoteOutcome::Promised),
        1 => Ok(VoteOutcome::Accepted),
        2 => Ok(VoteOutcome::Rejected { promised: input.ballot()?, committed: input.topology()? }),
        _ => Err(DecodeError::Invalid("unknown outcome of a vote")),
    }
}
