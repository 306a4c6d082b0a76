//! Returns the outcomes of writes and fetches to the sessions that wait for them: those of clients,
//! of datagrams, and of commands that other nodes have forwarded.

use ringcache_engine::{Outcome, ShardId};
use ringcache_protocol::fetch::FetchRequest;
use ringcache_protocol::session::Session;
use ringcache_protocol::session::relayed::RelayedCommand;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::Driver;

use super::datagrams::DatagramServer;
use super::forwarding::{ForwardHost, Forwarding};
use super::host::Host;
use super::message::WorkerMessage;
use super::serving::ClientServer;
use super::writes::PendingOutcome;
use super::{Local, PART};
use crate::endpoint::Endpoint;

/// The parts of a worker that have sessions, and what those need to resume.
pub(super) struct Deliveries<'w> {
    pub local: &'w mut Local,
    pub driver: &'w mut Driver,
    pub clients: &'w mut ClientServer,
    pub datagrams: &'w mut Option<Box<DatagramServer>>,
    pub forwarding: &'w mut Option<Box<Forwarding>>,
}

impl Deliveries<'_> {
    /// Passes the outcome of a write to the session that sent it.
    #[inline]
    pub fn outcome(self, id: ConnectionId, shard: ShardId, outcome: &Outcome) {
        let Self { local, driver, clients, datagrams, forwarding } = self;
        match Endpoint::of(id) {
            Endpoint::Client(_) => {
                let host = &mut host_of(local, driver, forwarding);
                clients.resume(id, host, |session, context, output| {
                    session.handle_outcome(shard, outcome, context, output)
                })
            }
            Endpoint::Datagram(index) => {
                let host = &mut host_of(local, driver, forwarding);
                datagrams.as_mut().expect(PART).handle_outcome(
                    index,
                    id,
                    Some((shard, outcome)),
                    host,
                );
            }
            Endpoint::Relay(index) => {
                let host = &mut ForwardHost { local, driver, clients };
                forwarding.as_mut().expect(PART).resume_relay(index, host, |relayed, context| {
                    relayed.handle_outcome(shard, outcome, context)
                })
            }
            Endpoint::Link(_) | Endpoint::Upstream(_) | Endpoint::Forward(_) => {
                unreachable!("they have no session")
            }
        }
    }

    /// Returns a completed fetch to the session of this worker that requested it.
    pub fn fetched(self, request: &FetchRequest) {
        let Self { local, driver, clients, forwarding, .. } = self;
        let id = ConnectionId::from_bits(request.session_id.0);
        if let Endpoint::Relay(index) = Endpoint::of(id) {
            let host = &mut ForwardHost { local, driver, clients };
            return forwarding.as_mut().expect(PART).resume_relay(
                index,
                host,
                |relayed, context| relayed.handle_fetched(request, context),
            );
        }
        clients.resume(id, &mut host_of(local, driver, forwarding), |session, context, output| {
            session.handle_fetched(request, context, output)
        });
    }

    /// Ends the wait of a session for the flash tier.
    pub fn woken(self, id: ConnectionId) {
        let Self { local, driver, clients, datagrams, forwarding } = self;
        if let Endpoint::Relay(index) = Endpoint::of(id) {
            let host = &mut ForwardHost { local, driver, clients };
            let part = forwarding.as_mut().expect(PART);
            return part.resume_relay(index, host, RelayedCommand::handle_flash);
        }
        let host = &mut host_of(local, driver, forwarding);
        match Endpoint::of(id) {
            Endpoint::Datagram(index) => {
                datagrams.as_mut().expect(PART).handle_outcome(index, id, None, host)
            }
            _ => clients.resume(id, host, Session::handle_flash),
        }
    }

    /// Ends the wait of a session of this worker for a lock.
    pub fn awaited_lock(self, request: &FetchRequest) {
        self.local.counters().lock_waiters.sub(1);
        self.fetched(request);
    }

    /// Passes on a reply of this worker's shard that needs no more confirmation by replicas.
    pub fn release(self, reply: PendingOutcome) {
        let own = self.local.number;
        match reply {
            PendingOutcome::Session(id, outcome) => self.outcome(id, ShardId(own), &outcome),
            PendingOutcome::Batch(worker, batch) => self.local.outbox.return_batch(worker, batch),
            PendingOutcome::Fetch(worker, request) if worker == own => self.fetched(&request),
            PendingOutcome::Fetch(worker, request) => {
                self.local.outbox.send(worker, WorkerMessage::Fetched(request))
            }
        }
    }
}

#[inline]
fn host_of<'w>(
    local: &'w mut Local,
    driver: &'w mut Driver,
    forwarding: &'w mut Option<Box<Forwarding>>,
) -> Host<'w> {
    Host { local, driver, cluster: forwarding.as_mut().map(|part| &mut part.cluster) }
}
