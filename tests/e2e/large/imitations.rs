//! Nodes that only exchange messages with one real voter, as many as real ones would.

use std::io::Write;
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use ringcache_cluster::{
    Address, ClusterId, ClusterMessage, Envelope, FormatRange, Heartbeat, HeartbeatAnswer,
    MachineId, NodeId, NodeProfile, NodeReport, SurveyScope, VoterId, timing,
};
use ringcache_node::cluster::peers;
use ringcache_node::peer::PeerStream;
use ringcache_node::peer::credentials::Credentials;
use ringcache_replication::wire::greeting::{Hello, Purpose};
use ringcache_uring::sys::{self, Resource};

const FORMAT: u16 = FormatRange::RELEASED.newest;

/// They run until this is dropped.
pub struct Imitations {
    pub shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
pub struct Shared {
    /// In both directions.
    pub messages: AtomicU64,
    /// The nodes below this number are silent.
    pub dead: AtomicU64,
    epoch: AtomicU64,
    /// The newest heartbeat of the voter. All nodes answer it.
    probe: Mutex<Option<(NodeId, u64)>>,
    has_ended: AtomicBool,
}

fn hello(node: u64) -> Hello {
    let (purpose, nonce) = (Purpose::Cluster, [0; 32]);
    Hello { node: node.into(), incarnation: 0, number: 0, purpose, shards: 1, shard: 0, nonce }
}

impl Imitations {
    pub fn start(count: u64, cluster: ClusterId, voter: &str) -> Self {
        let limit = sys::limit(Resource::OpenFiles).hard;
        sys::raise_limit(Resource::OpenFiles, limit).expect("it is the hard limit");
        let (shared, runtime) =
            (Arc::<Shared>::default(), peers::new_runtime().expect("a runtime"));
        let start = |number| {
            let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has free ports");
            let address = listener.local_addr().expect("it is bound").to_string().into();
            runtime.spawn(listen(number, listener, Arc::clone(&shared)));
            let dialled = PeerStream::dial(voter, hello(number), &Credentials::default());
            (heartbeat(number, cluster, address), dialled.expect("the voter listens").0)
        };
        let (nodes, sending) = ((1..=count).map(start).collect(), Arc::clone(&shared));
        let receiving = Arc::clone(&shared);
        let until_end = async move {
            while !receiving.has_ended.load(Relaxed) {
                tokio::time::sleep(timing::HEARTBEAT_INTERVAL).await;
            }
        };
        let receiver = thread::spawn(move || runtime.block_on(until_end));
        Self { shared, threads: vec![receiver, thread::spawn(move || send(nodes, &sending))] }
    }
}

impl Drop for Imitations {
    fn drop(&mut self) {
        self.shared.has_ended.store(true, Relaxed);
        self.threads.drain(..).for_each(|thread| _ = thread.join());
    }
}

/// A node that cannot vote.
fn heartbeat(number: u64, cluster: ClusterId, address: Address) -> Heartbeat {
    let zone = Some(format!("zone{}", number % 3));
    let profile = NodeProfile { zone, machine: MachineId(number), ..NodeProfile::default() };
    Heartbeat {
        cluster,
        node: NodeId(number),
        address,
        client_port: 1,
        voter: None,
        is_witness: false,
        format: FORMAT,
        number: 0,
        epoch: 0,
        node_term: None,
        voters_term: 1,
        is_deaf: false,
        report: NodeReport::default(),
        silence: Default::default(),
        fields: profile.to_fields(None),
    }
}

async fn listen(number: u64, listener: TcpListener, shared: Arc<Shared>) {
    listener.set_nonblocking(true).expect("it is open");
    let listener = tokio::net::TcpListener::from_std(listener).expect("it is open");
    while let Ok((socket, _)) = listener.accept().await {
        let socket = socket.into_std().expect("it is open");
        socket.set_nonblocking(false).expect("it is open");
        let accepted = PeerStream::accept(socket, hello(number), &Credentials::default());
        let (Ok((stream, _)), shared) = (accepted, Arc::clone(&shared)) else { continue };
        tokio::spawn(peers::receive(stream, FormatRange::RELEASED, move |envelope| {
            shared.messages.fetch_add(1, Relaxed);
            match envelope.message {
                ClusterMessage::Change(change) => _ = shared.epoch.fetch_max(change.epoch, Relaxed),
                ClusterMessage::Heartbeat(heard) => {
                    shared.epoch.fetch_max(heard.epoch, Relaxed);
                    *shared.probe.lock().expect("no panic") = Some((heard.node, heard.number));
                }
                _ => {}
            }
            async { true }
        }));
    }
}

/// Spreads the heartbeats evenly over their interval.
fn send(mut nodes: Vec<(Heartbeat, PeerStream)>, shared: &Shared) {
    let (pause, mut due) = (timing::HEARTBEAT_INTERVAL / nodes.len() as u32, Instant::now());
    while !shared.has_ended.load(Relaxed) {
        for (heartbeat, stream) in &mut nodes {
            due += pause;
            thread::sleep(due.saturating_duration_since(Instant::now() + Duration::from_millis(1)));
            if heartbeat.node.0 < shared.dead.load(Relaxed) {
                continue;
            }
            (heartbeat.number, heartbeat.epoch) =
                (heartbeat.number + 1, shared.epoch.load(Relaxed));
            let mut messages = vec![ClusterMessage::Heartbeat(Box::new(heartbeat.clone()))];
            let probe = *shared.probe.lock().expect("no panic");
            if let Some((node, number)) =
                probe.filter(|_| (heartbeat.number + heartbeat.node.0) % 3 == 0)
            {
                let voter = VoterId(heartbeat.node.0);
                let answer = HeartbeatAnswer { voter, node, number, renews_lease: false };
                messages.push(ClusterMessage::HeartbeatAnswer(answer));
                messages.push(ClusterMessage::SurveyQuery(SurveyScope::Remarkable));
            }
            shared.messages.fetch_add(messages.len() as u64, Relaxed);
            let encode = |it| Envelope::new(FORMAT, heartbeat.address.clone(), it).encode();
            let bytes: Vec<u8> = messages.into_iter().flat_map(encode).collect();
            if stream.write_all(&bytes).is_err() {
                return;
            }
        }
    }
}
