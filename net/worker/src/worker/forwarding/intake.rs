//! Handles the frames with which another node asks this one for something.

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Slot, Version};
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::limits::OUTPUT_BYTES_KEPT;

use super::LocalCluster;
use super::links::ForwardLink;
use super::queries::Query;
use super::relays::{Origin, Relays, push_not_served};
use crate::forwarding::frame::{ForwardHeader, ForwardKind, InvalidFrame, parse_flush};
use crate::forwarding::sequences::{OrderedCommand, SequenceVerdict, Sequences};
use crate::forwarding::terms::{Ask, RequestTerms};
use crate::worker::local::Local;

/// The parts of a worker that answer one connection.
pub(super) struct Intake<'w> {
    pub from: ConnectionId,
    pub cluster: &'w mut LocalCluster,
    pub relays: &'w mut Relays,
    pub local: &'w mut Local,
}

/// Buffers that are reused from frame to frame.
#[derive(Default)]
pub(super) struct IntakeBuffers {
    command: Vec<u8>,
    reply: SendBuffer,
}

impl Intake<'_> {
    /// Handles a command that has waited, or else the next frame. Returns false if there is
    /// neither.
    pub fn take(
        &mut self,
        link: &mut ForwardLink,
        buffers: &mut IntakeBuffers,
    ) -> Result<bool, InvalidFrame> {
        let (from, takes_frames) = (self.from, link.takes_frames());
        let (sequences, output, scratch) =
            (&mut link.sequences, &mut link.output.output, &mut buffers.reply);
        let is_pending = if let Some((command, verdict)) =
            sequences.next_ready(&mut buffers.command)
        {
            let header = ForwardHeader::new(ForwardKind::Command(command.slot), command.number, 0);
            let (terms, payload) = (Some(command.terms), &buffers.command);
            let query = Query { header, terms, payload, from, output, scratch };
            let is_pending = self.execute(query, command.slot, verdict, sequences);
            buffers.command.clear();
            buffers.command.shrink_to(OUTPUT_BYTES_KEPT);
            is_pending
        } else if takes_frames && let Some((header, payload)) = link.reader.next_frame()? {
            self.answer(Query { header, terms: None, payload, from, output, scratch }, sequences)?
        } else {
            return Ok(false);
        };
        link.relayed += usize::from(is_pending);
        Ok(true)
    }

    /// Returns whether a command has begun whose reply follows later.
    fn answer(
        &mut self,
        mut query: Query<'_>,
        sequences: &mut Sequences,
    ) -> Result<bool, InvalidFrame> {
        if let ForwardKind::Request(slot) = query.header.kind {
            let (terms, request) = RequestTerms::parse(query.payload)?;
            (query.terms, query.payload) = (Some(terms), request);
            query.header.kind = match terms.ask {
                Ask::Read | Ask::Write => ForwardKind::Command(slot),
                Ask::Check => ForwardKind::Check(slot),
                Ask::ReplicaRead => ForwardKind::ReplicaRead(slot),
                Ask::Value => ForwardKind::Value,
            };
        }
        let (number, epoch) = (query.header.number, self.cluster.routes.epoch);
        let latest = match query.header.kind {
            ForwardKind::Command(slot) => {
                let verdict = match query.terms {
                    Some(terms) => {
                        sequences.admit(OrderedCommand { number, slot, terms }, query.payload)
                    }
                    None if self.relays.would_overtake(self.from, Some(slot)) => {
                        Some(SequenceVerdict::Refuse)
                    }
                    None => Some(SequenceVerdict::Execute),
                };
                return Ok(
                    verdict.is_some_and(|verdict| self.execute(query, slot, verdict, sequences))
                );
            }
            ForwardKind::Check(slot)
                if self.cluster.serves(slot)
                    && !self.relays.would_overtake(self.from, Some(slot)) =>
            {
                return query.check(self.cluster, self.local).map(|()| false);
            }
            ForwardKind::Flush(slot) if !self.relays.would_overtake(self.from, None) => {
                let (version, payload) = parse_flush(query.payload)?;
                sequences.cancel_waiting();
                match self.cluster.admit_flush(version, Some(query.header.epoch), self.local) {
                    Ok(()) => return Ok(self.relay(Query { payload, ..query }, slot, sequences)),
                    Err(latest) => latest,
                }
            }
            ForwardKind::Check(_) | ForwardKind::Flush(_) => Version::ZERO,
            _ => return query.answer(self.cluster, self.local).map(|()| false),
        };
        push_not_served(number, epoch, latest, query.output);
        Ok(false)
    }

    /// Executes or refuses a command whose turn has come. Returns whether its reply follows later.
    fn execute(
        &mut self,
        mut query: Query<'_>,
        slot: Slot,
        verdict: SequenceVerdict,
        sequences: &mut Sequences,
    ) -> bool {
        if verdict == SequenceVerdict::Refuse || !self.cluster.serves(slot) {
            origin_of(&query, slot).answer(
                self.cluster.routes.epoch,
                None,
                sequences,
                query.output,
            );
            return false;
        }
        let Some(bytes) = query.try_plain_read(self.cluster, self.local) else {
            return self.relay(query, slot, sequences);
        };
        query.terms.inspect(|terms| sequences.finish(terms.sequence, Some(bytes)));
        false
    }

    fn relay(&mut self, query: Query<'_>, slot: Slot, sequences: &mut Sequences) -> bool {
        let (origin, epoch) = (origin_of(&query, slot), self.cluster.routes.epoch);
        match self.relays.begin(origin, query.payload, self.local) {
            Ok(mut done) => {
                origin.answer(epoch, Some(&mut done), sequences, query.output);
                self.relays.recycle(done);
                false
            }
            Err(admits_writes) => {
                if let Some(terms) = query.terms.filter(|it| admits_writes && it.ask == Ask::Write)
                {
                    sequences.admit_writes(terms.sequence);
                }
                true
            }
        }
    }
}

fn origin_of(query: &Query<'_>, slot: Slot) -> Origin {
    Origin {
        connection_id: Some(query.from),
        number: query.header.number,
        slot,
        terms: query.terms,
    }
}
