//! Connects a proxy to its cluster. It has no replication port, and only dials.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use ringcache_cluster::{NodeId, host};
use ringcache_replication::state::{Replication, ReplicationOptions};
use ringcache_replication::wire::greeting::{GreetingError, Purpose};
use ringcache_worker::worker::message::{ForwardPeer, RequestSender};

use super::{Dialler, ForwardConnector, ServeError, random_u128, watch_credentials};
use crate::admin::AdminContext;
use crate::cluster::ClusterError;
use crate::node::reload::Reload;
use crate::peer::credentials::Credentials;
use crate::peer::{GreetingTimeout, PeerStream};
use crate::proxy::{ClusterProxy, DialSource, Following, ProxyOptions};
use crate::slot_rule;

/// A proxy before its threads run.
pub(in crate::server) struct OpenedProxy {
    pub proxy: Arc<ClusterProxy>,
    pub dialler: Dialler,
}

impl OpenedProxy {
    /// Gives the proxy a new identity. Its clients connect to `for_clients`.
    pub fn new(
        options: &ProxyOptions,
        workers: u16,
        credentials: Arc<Credentials>,
        for_clients: &[SocketAddr],
    ) -> Self {
        if let Some(certificates) = credentials.tls.as_ref().filter(|_| options.has_shared_name) {
            certificates.accept_shared_name(host(&options.listed[0]));
        }
        let id = random_u128() as u64;
        // Only the identity in greetings comes from this.
        let replication = Replication::new(ReplicationOptions::default(), workers, id.into(), 1, 0);
        Self {
            proxy: Arc::new(ClusterProxy::new(options, NodeId(id), for_clients)),
            dialler: Dialler { replication: Arc::new(replication), credentials, workers },
        }
    }

    /// Lets this process hash keys as its cluster does: now if that answers, and otherwise later.
    pub fn adopt_slot_rule(&self) -> Result<(), ClusterError> {
        let topology = Following::ask_once(&self.proxy, &dial_source(self.dialler.clone()));
        let Some(topology) = topology else {
            slot_rule::defer();
            return Ok(());
        };
        let rule = topology.settings.fields.slot_rule();
        rule.map_or(Ok(()), slot_rule::set).map_err(ClusterError::SlotRule)
    }

    /// Starts to follow the cluster.
    pub fn start(
        self,
        admin: &AdminContext,
        reload: &Reload,
        requests: RequestSender,
    ) -> Result<(), ServeError> {
        let Self { proxy, dialler } = self;
        watch_credentials(&dialler, reload, true)?;
        proxy.routing.set_dial(ForwardConnector { dialler: dialler.clone(), requests }.into_dial());
        Following::start(
            proxy,
            dial_source(dialler),
            Arc::clone(&admin.shared),
            admin.tasks.clone(),
        )
        .map_err(|source| ServeError::System { what: "cannot start a thread", source })
    }
}

fn dial_source(dialler: Dialler) -> DialSource {
    Arc::new(move |address: &str| {
        let hello = dialler.hello(0, Purpose::Forwarding).with_worker(ForwardPeer::FOLLOWER);
        let dialled = PeerStream::dial(address, hello, &dialler.credentials);
        dialled.map_err(|error| explain(error, &dialler.credentials))
    })
}

/// Adds the mistake in the flags that usually causes an error.
fn explain(error: io::Error, credentials: &Credentials) -> io::Error {
    let Some(cause) = error.get_ref() else { return error };
    let has_other_secret = matches!(cause.downcast_ref(), Some(GreetingError::Secret));
    let hint = if has_other_secret && credentials.secret.is_none() {
        "this proxy has no --replication-secret"
    } else if cause.is::<GreetingTimeout>() {
        "it is stuck, or this is not its replication port"
    } else {
        return error;
    };
    io::Error::new(error.kind(), format!("{error}: {hint}"))
}
