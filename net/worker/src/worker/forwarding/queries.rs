//! Answers plain reads, the checks of copies, and the requests for positions and for the topology.
//! None of them waits, and none leaves any state.

use ringcache_cluster::reads::RecordId;
use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{KeyHash, ShardId};
use ringcache_protocol::context::nearby;
use ringcache_protocol::reply::push_data;
use ringcache_protocol::wire::frame::REQUEST;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::limits::OUTPUT_BYTES_KEPT;

use super::LocalCluster;
use crate::forwarding::frame::{ForwardHeader, ForwardKind, HEADER_BYTES, InvalidFrame};
use crate::forwarding::payloads::{CheckedRecord, RoutesQuery, parse_id};
use crate::forwarding::{terms::RequestTerms, values};
use crate::limits::COPY_LARGE_BYTES;
use crate::worker::Local;

/// A frame from another node.
pub(super) struct Query<'q> {
    pub header: ForwardHeader,
    pub terms: Option<RequestTerms>,
    pub payload: &'q [u8],
    pub from: ConnectionId,
    /// The output of that connection.
    pub output: &'q mut SendBuffer,
    /// An empty buffer.
    pub scratch: &'q mut SendBuffer,
}

impl Query<'_> {
    /// The header of the answer.
    fn answer_header(&self, cluster: &LocalCluster) -> ForwardHeader {
        ForwardHeader::new(self.header.kind, self.header.number, cluster.routes.epoch)
    }

    fn is_held(&self, value: &[u8]) -> bool {
        self.terms.is_some_and(|terms| terms.holds(value))
    }

    /// Appends a frame with the reply that `push` encodes. Returns the whole length of that reply.
    fn push_reply(&mut self, header: ForwardHeader, push: impl FnOnce(&mut SendBuffer)) -> usize {
        if self.terms.is_none_or(|terms| terms.held.is_none()) {
            return push_framed(header, self.output, push);
        }
        push(self.scratch);
        let bytes = self.scratch.len();
        values::push_reply(header, self.terms.as_ref(), self.scratch, self.output);
        self.scratch.bytes.shrink_to(OUTPUT_BYTES_KEPT);
        bytes
    }

    /// Sends the value that this node has as a replica, if that saves its primary from sending it.
    fn value(self, cluster: &LocalCluster, local: &mut Local) {
        let context = local.context(self.from, None);
        let record = context.plain_record(KeyHash::of(self.payload), self.payload).map(|it| it.0);
        let useful =
            record.filter(|it| it.value().len() >= COPY_LARGE_BYTES && !self.is_held(it.value()));
        push_framed(self.answer_header(cluster), self.output, |output| {
            useful.iter().for_each(|record| push_data(record, record.value(), output));
        });
    }

    /// Answers the check of a key that this node serves.
    pub fn check(self, cluster: &LocalCluster, local: &mut Local) -> Result<(), InvalidFrame> {
        let ((held, key), header) = (parse_id(self.payload)?, self.answer_header(cluster));
        local.counters().copy_checks.add(1);
        let context = local.context(self.from, None);
        let Some((record, lasts)) = context.plain_record(KeyHash::of(key), key) else {
            header.push(&[], self.output);
            return Ok(());
        };
        let ((version, checksum), now) = (record.identity(), context.now);
        let id = RecordId { version: version.0, checksum };
        let value = Some(record.value()).filter(|value| id != held && !self.is_held(value));
        let (flags, cas) = (record.flags(), context.read_context().visible_cas(record.cas()));
        let checked =
            CheckedRecord { id, flags, cas, ttl: record.expiry().left(now), lasts, value };
        let payload_bytes = checked.bytes() as u32;
        self.output.push(&ForwardHeader { payload_bytes, ..header }.to_bytes());
        checked.push_head(&mut self.output.bytes);
        value.into_iter().for_each(|value| push_data(&record, value, self.output));
        record.mark_access(now.seconds);
        context.sampler.count(key, value.map_or(0, <[u8]>::len), false);
        Ok(())
    }

    /// Answers a frame for which this node need not serve a slot.
    pub fn answer(self, cluster: &mut LocalCluster, local: &mut Local) -> Result<(), InvalidFrame> {
        match self.header.kind {
            ForwardKind::ReplicaRead(_) => self.read(cluster, local)?,
            ForwardKind::Value => self.value(cluster, local),
            ForwardKind::Positions => self.positions(cluster, local),
            ForwardKind::Routes => self.routes(cluster, local)?,
            _ => return Err(InvalidFrame),
        }
        Ok(())
    }

    /// Answers a command for a key that this node serves, if it is a plain read and a hit. That
    /// saves the session which other commands need. Returns the length of the reply.
    #[inline]
    pub fn try_plain_read(&mut self, cluster: &LocalCluster, local: &mut Local) -> Option<usize> {
        if !matches!(self.payload, [b'g', ..] | [b'm', b'g', ..] | [REQUEST, ..]) {
            return None;
        }
        let (context, _, counters) = local.context_and_shared(self.from, None);
        let read_context = context.read_context();
        let (key, reply) = nearby::parse_read(self.payload, read_context)?;
        let hash = KeyHash::of(key);
        let (record, _) = context.plain_record(hash, key)?;
        counters.relayed.add(1);
        let header = ForwardHeader { kind: ForwardKind::Reply, ..self.answer_header(cluster) };
        Some(self.push_reply(header, |output| {
            nearby::encode_plain(record, (hash, key, reply), &read_context, output);
        }))
    }

    /// Answers a read as a replica, if that is a hit and this node is recent enough.
    fn read(mut self, cluster: &mut LocalCluster, local: &mut Local) -> Result<(), InvalidFrame> {
        let header = self.answer_header(cluster);
        let context = local.context(self.from, None);
        let read_context = context.read_context();
        let (key, reply) = nearby::parse_read(self.payload, read_context).ok_or(InvalidFrame)?;
        let hash = KeyHash::of(key);
        let is_same_epoch = self.header.epoch == header.epoch;
        self.push_reply(header, |output| {
            // In another epoch, the reader may count on another lag.
            if cluster.router.admit_read_of_other(hash.slot())
                && is_same_epoch
                && let Some(record) = context.replicated_record(hash, key)
            {
                context.counters.replica_reads.add(1);
                nearby::encode_plain(record, (hash, key, reply), &read_context, output);
            }
        });
        Ok(())
    }

    /// Tells a replica how far it must be to have every write so far. The answer is empty unless
    /// this node serves all keys of the replica.
    fn positions(self, cluster: &LocalCluster, local: &Local) {
        let engine = &local.shared.engine;
        let latest = (0..engine.shards()).map(|shard| engine.latest(ShardId(shard)));
        let all = std::iter::once(engine.flushed()).chain(latest);
        let known = all.filter(|_| cluster.serves_all(self.header.epoch));
        let payload: Vec<u8> = known.flat_map(|version| version.0.to_le_bytes()).collect();
        self.answer_header(cluster).push(&[&payload], self.output);
    }

    /// Sends a proxy the topology, unless it has this one.
    fn routes(self, cluster: &LocalCluster, local: &Local) -> Result<(), InvalidFrame> {
        let query = RoutesQuery::parse(self.payload)?;
        local.counters().proxy_copy_reads.add(query.copy_reads);
        local.counters().proxy_other_zone_reads.add(query.other_zone_reads);
        if cluster.routes.live.contains(&query.failed_at) {
            cluster.routing.report_proxy_failure(query.failed_at);
        }
        let known = (query.cluster, self.header.epoch);
        let topology =
            cluster.routes.topology.as_ref().filter(|it| (it.cluster, it.epoch) != known);
        let payload = topology.map(|topology| topology.encode()).unwrap_or_default();
        self.answer_header(cluster).push(&[&payload], self.output);
        Ok(())
    }
}

/// Appends a frame with the payload that `push` appends, and returns the length of that.
#[inline]
fn push_framed(
    header: ForwardHeader,
    output: &mut SendBuffer,
    push: impl FnOnce(&mut SendBuffer),
) -> usize {
    let start = output.bytes.len();
    output.push(&[0; HEADER_BYTES]);
    let before = output.len();
    push(output);
    let header = ForwardHeader { payload_bytes: (output.len() - before) as u32, ..header };
    output.bytes[start..][..HEADER_BYTES].copy_from_slice(&header.to_bytes());
    header.payload_bytes as usize
}
