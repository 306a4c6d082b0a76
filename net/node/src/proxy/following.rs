//! The threads with which a proxy asks for the topology: one for each node that it asks, so that a
//! silent one delays no other. They take turns.

use std::io::{self, ErrorKind, Read, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};

use ringcache_cluster::timing::PROXY_POLL_INTERVAL;
use ringcache_cluster::{Address, ClusterId, FormatRange, NodeId, READS_FORMAT, Topology};
use ringcache_engine::send_buffer::SendBuffer;
use ringcache_replication::wire::greeting::Hello;
use ringcache_uring::sys;
use ringcache_worker::forwarding::frame::{ForwardHeader, ForwardKind, ForwardReader};
use ringcache_worker::forwarding::payloads::RoutesQuery;
use ringcache_worker::shared::WorkerShared;
use ringcache_worker::tasks::TaskSender;

use super::ClusterProxy;
use crate::peer::PeerStream;
use crate::{slot_rule, threads};

/// Longest silence of a node that has been asked.
const ANSWER_TIME: Duration = Duration::from_secs(1);
/// A proxy that has forwarded nothing for this time asks [`IDLE_FACTOR`] times less often. The
/// reply to its next command tells it of a newer topology.
const IDLE_TIME: Duration = Duration::from_secs(2);
const IDLE_FACTOR: usize = 5;
/// Shortest pause after a request that has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How often a proxy logs a lasting problem.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Opens a connection on which a node answers requests for the topology.
pub type DialSource = Arc<dyn Fn(&str) -> io::Result<(PeerStream, Hello)> + Send + Sync>;

/// The state that the threads share.
pub struct Following {
    proxy: Arc<ClusterProxy>,
    dial: DialSource,
    shared: Arc<WorkerShared>,
    tasks: TaskSender,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    /// The nodes that have a thread.
    followed: Vec<Address>,
    /// The reads from copies and from other zones that nodes were told about.
    reported: [u64; 2],
    /// The number of forwarded commands, and when it was last seen to grow.
    forwarded: (u64, Duration),
    warned_at: Option<Instant>,
}

struct Source {
    stream: PeerStream,
    node: NodeId,
    reader: ForwardReader,
}

impl Following {
    /// Starts the threads. They run until the process ends.
    pub fn start(
        proxy: Arc<ClusterProxy>,
        dial: DialSource,
        shared: Arc<WorkerShared>,
        tasks: TaskSender,
    ) -> io::Result<()> {
        Arc::new(Self { proxy, dial, shared, tasks, progress: Mutex::default() }).add_threads()
    }

    /// The topology of the first listed node that answers in time.
    pub fn ask_once(proxy: &ClusterProxy, dial: &DialSource) -> Option<Topology> {
        let (sender, answers) = mpsc::channel();
        for address in proxy.contact().follower.sources() {
            let (sender, dial) = (sender.clone(), Arc::clone(dial));
            let (copy_reads, other_zone_reads, failed_at) = Default::default();
            let (format, cluster) = (FormatRange::KNOWN.newest, ClusterId(0));
            let query = RoutesQuery { format, cluster, copy_reads, other_zone_reads, failed_at };
            let ask = move || {
                let (_, bytes) = Source::connect(&dial, &address).ok()?.exchange(&query, 0).ok()?;
                sender.send(Topology::decode(&bytes, FormatRange::KNOWN).ok()?).ok()
            };
            _ = threads::spawn("routes", move || _ = ask());
        }
        drop(sender);
        answers.recv_timeout(slot_rule::WAIT_MAX).ok()
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add_threads(self: &Arc<Self>) -> io::Result<()> {
        let mut progress = self.progress();
        let sources = self.proxy.contact().follower.sources();
        for address in sources {
            if !progress.followed.contains(&address) {
                let (following, source) = (Arc::clone(self), address.clone());
                threads::spawn("routes", move || following.follow(&source))?;
                progress.followed.push(address);
            }
        }
        Ok(())
    }

    /// The time until the next request to a node. `None`: it is no longer asked, and its thread
    /// must end.
    fn pause(&self, address: &Address) -> Option<Duration> {
        let (mut progress, mut contact) = (self.progress(), self.proxy.contact());
        let sources = contact.follower.sources();
        let Some(place) = sources.iter().position(|source| source == address) else {
            progress.followed.retain(|followed| followed != address);
            contact.failures.remove(address);
            contact.foreign.remove(address);
            return None;
        };
        let forwarded = self.shared.workers.iter().map(|worker| worker.forwarded.value()).sum();
        let now = self.shared.began.elapsed();
        if forwarded != progress.forwarded.0 {
            progress.forwarded = (forwarded, now);
        }
        let is_idle = now > progress.forwarded.1 + IDLE_TIME && contact.failures.is_empty();
        let step = PROXY_POLL_INTERVAL.as_micros() as usize * if is_idle { IDLE_FACTOR } else { 1 };
        let round = step * sources.len();
        let elapsed = now.as_micros() as usize + round - place * step;
        Some(Duration::from_micros((round - elapsed % round) as u64))
    }

    fn follow(self: Arc<Self>, address: &Address) {
        let (mut source, mut heard_epoch) = (None, 0);
        loop {
            let outcome = self.ask(address, &mut source);
            if let Err(error) = &outcome {
                self.proxy.contact().failures.insert(address.clone(), error.to_string());
            }
            self.review();
            let Some(pause) = self.pause(address) else { return };
            match outcome {
                Ok(()) => heard_epoch = self.proxy.routing.await_epoch(heard_epoch, pause),
                Err(_) => std::thread::sleep(pause.max(RETRY_PAUSE)),
            }
        }
    }

    /// Asks a node once. A connection that still works is left in `kept`.
    fn ask(self: &Arc<Self>, address: &Address, kept: &mut Option<Source>) -> io::Result<()> {
        self.proxy.contact().foreign.retain(|other| other != address || kept.is_some());
        let mut source = kept.take().map_or_else(|| Source::connect(&self.dial, address), Ok)?;
        let (node, known) = (source.node, self.proxy.contact().follower.topology().cloned());
        let (epoch, payload) = source
            .exchange(&self.query(known.as_deref()), known.as_ref().map_or(0, |it| it.epoch))?;
        *kept = Some(source);
        let topology = match payload.is_empty() {
            true => known.filter(|known| known.epoch == epoch),
            false => Some(Topology::decode(&payload, FormatRange::KNOWN))
                .transpose()
                .map_err(io::Error::other)?
                .map(Arc::new),
        };
        let topology = topology.ok_or_else(|| io::Error::other("its cluster is not formed yet"))?;
        if topology.format < READS_FORMAT {
            return Err(io::Error::other(format!(
                "its cluster has format {}, and a proxy needs format {READS_FORMAT}: upgrade all \
                 nodes, and run `ringctl cluster upgrade`",
                topology.format
            )));
        }
        if self.proxy.receive((address, node), topology) {
            self.tasks.wake_all();
        }
        self.add_threads()
    }

    fn query(&self, known: Option<&Topology>) -> RoutesQuery {
        let mut progress = self.progress();
        let totals = self.shared.workers.iter().fold([0; 2], |[copied, far], worker| {
            [copied + worker.commands.copy_reads.value(), far + worker.other_zone_reads.value()]
        });
        let before = std::mem::replace(&mut progress.reported, totals);
        RoutesQuery {
            format: FormatRange::KNOWN.newest,
            cluster: known.map_or(ClusterId(0), |known| known.cluster),
            copy_reads: totals[0] - before[0],
            other_zone_reads: totals[1] - before[1],
            failed_at: self.proxy.routing.failures.take().max().unwrap_or_default(),
        }
    }

    /// Notes failed commands and the loss of a quorum, and logs the trouble of the proxy.
    fn review(&self) {
        let (mut progress, mut contact) = (self.progress(), self.proxy.contact());
        if self.proxy.review_quorum(&mut contact) {
            self.tasks.wake_all();
        }
        let errors = self.shared.workers.iter().map(|worker| worker.forward_errors.value()).sum();
        let now = sys::boot_time();
        if errors != contact.errors.0 {
            contact.errors = (errors, Some(now));
        }
        // At the start, other nodes may be about to answer.
        let is_settled = contact.follower.topology().is_some()
            || progress.followed.iter().all(|source| contact.failures.contains_key(source));
        let is_due = progress.warned_at.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL);
        match contact.trouble(now) {
            Some(trouble) if is_settled && is_due => {
                progress.warned_at = Some(Instant::now());
                tracing::warn!("{trouble}");
            }
            None if progress.warned_at.take().is_some() => tracing::warn!("this proxy works again"),
            _ => {}
        }
    }
}

impl Source {
    fn connect(dial: &DialSource, address: &str) -> io::Result<Self> {
        let (stream, hello) = dial(address)?;
        stream.set_timeout(Some(ANSWER_TIME))?;
        Ok(Self { stream, node: NodeId(hello.node as u64), reader: ForwardReader::default() })
    }

    /// Sends a request, and returns the epoch and the payload of its answer.
    fn exchange(&mut self, query: &RoutesQuery, epoch: u64) -> io::Result<(u64, Vec<u8>)> {
        let mut frame = SendBuffer::default();
        ForwardHeader::new(ForwardKind::Routes, 0, epoch).push(&[&query.to_bytes()], &mut frame);
        self.stream.write_all(&frame.bytes)?;
        let mut buffer = [0; 4096];
        loop {
            match self.reader.next_frame().map_err(io::Error::other)? {
                Some((header, payload)) if header.kind == ForwardKind::Routes => {
                    return Ok((header.epoch, payload.to_vec()));
                }
                Some(_) => continue,
                None => {}
            }
            match self.stream.read(&mut buffer) {
                Ok(count @ 1..) => self.reader.push(&buffer[..count]),
                Err(error) if error.kind() != ErrorKind::ConnectionReset => return Err(error),
                _ => {
                    return Err(io::Error::other(
                        "it has closed the connection: it is stopping, has no --cluster, or is of \
                         a version that knows no proxies",
                    ));
                }
            }
        }
    }
}
