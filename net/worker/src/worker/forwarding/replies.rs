//! Passes the replies of other nodes, and those from copies, to the sessions that wait for them.

use ringcache_engine::Lookup;
use ringcache_engine::send_buffer::SendBuffer;
use ringcache_protocol::context::nearby;
use ringcache_protocol::forward::ForwardError;
use ringcache_protocol::session::Session;
use ringcache_protocol::wire::replies::push_with_small_cas;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::limits::OUTPUT_BYTES_KEPT;

use super::{ForwardHost, LocalCluster};
use crate::forwarding::frame::{ForwardHeader, InvalidFrame};
use crate::forwarding::proxy::CompleteCommand;
use crate::forwarding::router::CopyAnswer;
use crate::limits::REPLY_BYTES_KEPT;
use crate::worker::Host;

/// Replies go straight to the sessions: returning them as values would cost a copy. Call
/// [`Replies::resume_answered`] after the last one.
#[derive(Default)]
pub(super) struct Replies {
    /// The client whose replies are stored but whose session has not resumed yet. Replies to a
    /// pipeline arrive together, so the session resumes once for all of them.
    answered: Option<ConnectionId>,
    /// The reply from a copy.
    encoded: SendBuffer,
    /// A reply with the value that it has left out, and one with a small CAS unique.
    restored: Vec<u8>,
    rewritten: Vec<u8>,
}

impl Replies {
    /// Accepts a reply as another node has sent it.
    pub fn receive(
        &mut self,
        (header, payload): (ForwardHeader, &[u8]),
        cluster: &mut LocalCluster,
        host: &mut ForwardHost<'_>,
    ) -> Result<(), InvalidFrame> {
        let mut whole = std::mem::take(&mut self.restored);
        let is_restored = cluster.router.restore(header.number, payload, &mut whole)?;
        host.local.counters().reused_values.add(is_restored.into());
        self.complete((header.number, if is_restored { &whole } else { payload }), cluster, host);
        whole.clear();
        self.restored = whole;
        Ok(())
    }

    /// Accepts the whole reply to a forwarded command.
    pub fn complete(
        &mut self,
        (number, reply): (u64, &[u8]),
        cluster: &mut LocalCluster,
        host: &mut ForwardHost<'_>,
    ) {
        let room = |reply| host.clients.room_for(reply, host.local);
        if reply.len() > REPLY_BYTES_KEPT
            && cluster.router.proxy.postpone(number, reply.len(), room)
        {
            return;
        }
        // The unique of a lock is its fencing token.
        let is_rewritten =
            host.local.shared.sessions.options.small_cas && !cluster.router.is_for_lock(number);
        let Some(command) = cluster.router.complete(number, reply) else { return };
        if !is_rewritten {
            return self.answer(&command, Ok(reply), cluster, host);
        }
        let mut rewritten = std::mem::take(&mut self.rewritten);
        push_with_small_cas(reply, &mut rewritten);
        self.answer(&command, Ok(&rewritten), cluster, host);
        rewritten.clear();
        self.rewritten = rewritten;
    }

    fn answer(
        &mut self,
        command: &CompleteCommand,
        reply: Result<&[u8], ForwardError>,
        cluster: &mut LocalCluster,
        host: &mut ForwardHost<'_>,
    ) {
        let client = ConnectionId::from_bits(command.session_id.0);
        if self.answered != Some(client) {
            self.resume_answered(cluster, host);
        }
        let Some(session) = host.clients.session(client) else { return };
        let combined = command.reply.as_ref();
        let reply = combined.map_or(reply, |combined| combined.as_deref().map_err(|error| *error));
        session.store_forwarded(command.number, reply, &host.local.reader);
        self.answered = Some(client);
    }

    pub fn resume_answered(&mut self, cluster: &mut LocalCluster, host: &mut ForwardHost<'_>) {
        if let Some(client) = self.answered.take() {
            let ForwardHost { local, driver, clients } = host;
            let host = &mut Host { local, driver, cluster: Some(cluster) };
            clients.resume(client, host, Session::handle_forwarded);
        }
    }

    /// Reports failed commands to their sessions. Returns whether any session has resumed.
    pub fn fail_commands(
        &mut self,
        cluster: &mut LocalCluster,
        host: &mut ForwardHost<'_>,
    ) -> bool {
        let mut has_resumed = false;
        loop {
            let LocalCluster { routing, routes, router, .. } = cluster;
            router.fail_checks();
            let proxy = &mut router.proxy;
            proxy.owner_of_failed().into_iter().for_each(|it| routing.failures.note(routes, it));
            let is_error = proxy.is_next_an_error();
            let Some((error, command)) = proxy.take_failed() else { return has_resumed };
            host.local.counters().forward_errors.add(is_error.into());
            if let Some(command) = command {
                self.answer(&command, Err(error), cluster, host);
                self.resume_answered(cluster, host);
                has_resumed = true;
            }
        }
    }

    /// Routes new commands, answers the reads whose copies were confirmed, and adds the checks that
    /// others need. Returns whether any session has resumed.
    pub fn settle_copies(
        &mut self,
        cluster: &mut LocalCluster,
        host: &mut ForwardHost<'_>,
    ) -> bool {
        let (reader, now) = (&host.local.reader, host.local.now);
        cluster.router.route(|hash, key| {
            match (!reader.has_unpacked_enough()).then(|| reader.get(hash, key, now))? {
                Lookup::Hit(record) => Some(record.value()),
                Lookup::Miss(_) => None,
            }
        });
        let mut has_resumed = false;
        for _ in 0..cluster.router.unsettled() {
            let Some(hash) = cluster.router.next_unsettled() else { break };
            let mut is_answered = true;
            while is_answered
                && let Some(answer) =
                    cluster.router.next_answer(hash, |it| host.clients.room_for(it, host.local))
            {
                let (number, mut encoded) = (answer.number, std::mem::take(&mut self.encoded));
                encode(&answer, host, &mut encoded);
                if let Some(command) = cluster.router.complete(number, &encoded.bytes) {
                    self.answer(&command, Ok(&encoded.bytes), cluster, host);
                }
                encoded.clear();
                (self.encoded, has_resumed) = (encoded, true);
                is_answered = !host.clients.has_replied_enough();
            }
            self.resume_answered(cluster, host);
            cluster.router.settle(hash, is_answered);
        }
        // Buffers for values of up to 128 KiB are kept, so that a hot key allocates none.
        for buffer in [&mut self.encoded.bytes, &mut self.restored, &mut self.rewritten] {
            buffer.shrink_to(8 * OUTPUT_BYTES_KEPT);
        }
        has_resumed
    }
}

fn encode(answer: &CopyAnswer<'_>, host: &mut ForwardHost<'_>, output: &mut SendBuffer) {
    let client = ConnectionId::from_bits(answer.session_id.0);
    let read_context = host.local.context(client, None).read_context();
    let read = nearby::parse_read(answer.command, read_context);
    let (key, reply) = read.expect("only such reads wait for a copy");
    nearby::count_copy_read(answer.copy, key, &read_context);
    nearby::encode_copy((answer.copy, None), (key, &reply), &read_context, output);
}
