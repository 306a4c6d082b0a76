//! `backup`: takes the missing parts from the primaries in rounds, until none is missing.
//!
//! Each round asks for the owners of the slots. A part fails if its node stops or releases any of
//! its slots, and the next round takes these slots from their new owners.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use ringcache_monitor::admin::{AdminRequest, PartOrigin, PartOutcome, Piece};
use ringcache_uring::sys;

use super::catalog::{RESUME_WITHIN_DEFAULT, with_time};
use super::decoder::PartDecoder;
use super::destination;
use super::nodes::{AdminConnection, PartEvent};
use super::options::TransferOptions;
use super::saved::exit_code;
use super::store::{FileStore, Location, Upload};
use super::transfer::{Phase, Retries, mebibytes};
use crate::change::unix_time;
use crate::error::{Error, ErrorContext, Result};
use crate::manifest::{BackupPlan, Coverage, FORMAT, Manifest, PIECES_MAX, PartEntry, SlotRange};
use crate::subscription::{NodeDialler, SettingNames};

/// The usual size of a part before compression, and so the work that a failure wastes.
const PART_BYTES: u64 = 64 << 20;
/// The largest planned part. S3 limits an object to 10,000 chunks, and ours have 5 MiB.
const LARGE_PART_BYTES: u64 = 16 << 30;
/// A small cache gets parts of this size, so that it is restored in parallel too.
const SMALL_PART_BYTES: u64 = 1 << 20;
const SMALL_PARTS_MAX: u64 = 16;
const BUSY_PAUSE: Duration = Duration::from_millis(100);

#[derive(clap::Args)]
pub(crate) struct BackupOptions {
    /// A new or empty directory, or s3://BUCKET/PATH. An unfinished backup there is resumed.
    /// `{date}` and `{time}` expand to the current date and time in UTC
    pub destination: String,
    /// Replication ports, separated by commas: any nodes of the cluster, or a standalone node
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    pub nodes: Vec<String>,
    /// The --replication-secret of the nodes
    #[arg(long, value_name = "FILE")]
    pub secret: Option<PathBuf>,
    /// Do not compress the parts with LZ4
    #[arg(long)]
    pub no_compress: bool,
    /// Refuse to resume a backup that is older than this
    #[arg(long, value_name = "SECONDS", default_value_t = RESUME_WITHIN_DEFAULT)]
    pub resume_within: u64,
    #[command(flatten)]
    pub transfer: TransferOptions,
}

/// The primaries according to one node.
struct Owners {
    origin: PartOrigin,
    slots: Vec<(String, Vec<SlotRange>)>,
    holders: Vec<Vec<String>>,
}

/// The request for one part.
struct PartJob<'j> {
    owners: &'j Owners,
    address: String,
    piece: u32,
    slots: Vec<SlotRange>,
}

/// One run of the command.
struct BackupRun<'r> {
    options: &'r BackupOptions,
    location: Location,
    dialler: NodeDialler,
}

/// Takes or resumes a backup, or this run's share of it.
pub(crate) async fn take(options: &BackupOptions) -> Result<ExitCode> {
    let (started, transfer) = (Instant::now(), &options.transfer);
    let location = Location::parse(&with_time(&options.destination, unix_time()), &transfer.store)?;
    let names = SettingNames { secret: "--secret", tls: "--tls" };
    let dialler = NodeDialler::new(options.secret.as_deref(), transfer.tls().as_ref(), names)?;
    let store = location.connect(transfer.timeout())?;
    let run = BackupRun { options, location, dialler };
    let (mut retries, mut nodes) = (Retries::new("backup", transfer), options.nodes.clone());
    let (location, share) = (&run.location, transfer.part);
    let plan = retries.run(async || run.plan(&*store, &mut nodes).await).await;
    let plan = plan.map_err(|error| error.context(format!("cannot back up to {location}")))?;
    let manifest = run.complete(&*store, &plan, nodes).await.map_err(|error| {
        error.context(format!("{location} is unfinished, and its parts are kept for the next run"))
    })?;
    let Some(manifest) = manifest else {
        let count = share.count;
        tracing::info!(
            "share {share} is saved; {location} is complete when shares 1/{count} to \
             {count}/{count} all are"
        );
        return Ok(ExitCode::SUCCESS);
    };
    if let Err(error) = destination::clean_up(&*store, &manifest).await {
        tracing::warn!("cannot delete files that the backup does not need: {error}");
    }
    let manifest = retries.run(async || destination::confirm(&*store).await).await;
    let manifest = manifest.map_err(|error| error.context(format!("{location} is damaged")))?;
    let (parts, seconds) = (manifest.parts.len(), started.elapsed().as_secs_f64());
    let (records, size) = (manifest.records(), mebibytes(manifest.file_bytes()));
    let state = if manifest.flaw().is_some() { "saved" } else { "complete" };
    tracing::info!(
        "{location} is {state}: {records} records, {parts} parts, {size}, {seconds:.1} s"
    );
    Ok(exit_code(manifest.flaw()))
}

impl BackupRun<'_> {
    async fn connect(&self, address: &str) -> Result<AdminConnection> {
        AdminConnection::open(&self.dialler, address, self.options.transfer.timeout()).await
    }

    /// Asks the first of `nodes` that answers. Rotates the list, because a node that is cut off has
    /// an old layout, and adds the primaries, because the named nodes may fail.
    async fn find_owners(&self, nodes: &mut Vec<String>) -> Result<Owners> {
        let mut failure = Error::fatal("--nodes is empty");
        for _ in 0..nodes.len() {
            let asked = nodes[0].clone();
            nodes.rotate_left(1);
            let layout = match async { self.connect(&asked).await?.layout().await }.await {
                Err(error) if error.is_connection_refused() => {
                    failure = error.followed_by(": is that its --replication-port?");
                    continue;
                }
                Err(error) if error.is_transient() => {
                    failure = error;
                    continue;
                }
                layout => layout?,
            };
            if layout.origin.cluster.is_none() && self.options.nodes.len() > 1 {
                let advice = "name it alone, and give each such node a backup of its own";
                return Err(Error::fatal(format!("{asked} belongs to no cluster: {advice}")));
            }
            let mut slots = Vec::new();
            for owner in layout.owners {
                let address = owner.address.unwrap_or_else(|| asked.clone());
                if !nodes.contains(&address) {
                    nodes.push(address.clone());
                }
                slots.push((address, owner.slots));
            }
            return Ok(Owners { origin: layout.origin, slots, holders: layout.holders });
        }
        Err(failure)
    }

    /// Adopts the plan of an unfinished backup, or starts a new one.
    async fn plan(&self, store: &dyn FileStore, nodes: &mut Vec<String>) -> Result<BackupPlan> {
        let found = destination::find_plan(store).await?;
        let owners = self.find_owners(nodes).await?;
        let plan = match found {
            Some(plan) => {
                let age = unix_time().as_secs().saturating_sub(plan.started_unix_seconds);
                if age > self.options.resume_within {
                    return Err(Error::fatal(format!(
                        "it holds an unfinished backup that began {age} s ago: choose a new name, \
                         or raise --resume-within to complete it with its old parts"
                    )));
                }
                tracing::info!("resuming the backup that began {age} s ago");
                plan
            }
            None => destination::begin(store, &self.new_plan(&owners).await?).await?,
        };
        check_origin(&plan, &owners.origin).map(|()| plan)
    }

    async fn new_plan(&self, Owners { origin, slots, holders }: &Owners) -> Result<BackupPlan> {
        let (mut largest, mut settings) = (0, serde_json::Value::Null);
        let (mut epoch, mut flushed) = (origin.epoch, origin.flushed);
        for (address, _) in slots {
            let mut node = self.connect(address).await?;
            let layout = node.layout().await?;
            largest = largest.max(layout.record_bytes);
            (epoch, flushed) = (epoch.max(layout.origin.epoch), flushed.max(layout.origin.flushed));
            if settings.is_null() && origin.cluster.is_some() {
                settings = node.settings().await;
            }
        }
        let groups = slots.len().max(1) as u64;
        let small = largest.div_ceil(SMALL_PART_BYTES).min(SMALL_PARTS_MAX.div_ceil(groups));
        let pieces = largest.div_ceil(PART_BYTES).max(small).min(u64::from(PIECES_MAX) / groups);
        let pieces = pieces.max(largest.div_ceil(LARGE_PART_BYTES)).min(PIECES_MAX.into());
        Ok(BackupPlan {
            format: FORMAT,
            id: random_name(),
            started_unix_seconds: unix_time().as_secs(),
            cluster: origin.cluster.clone(),
            seed: origin.seed.clone(),
            settings,
            holders: holders.clone(),
            pieces: (pieces as u32).max(self.options.transfer.part.count.into()),
            epoch: Some(epoch),
            flushed,
        })
    }

    /// Runs rounds until this run's share is stored. Returns the manifest if all shares are.
    async fn complete(
        &self,
        store: &dyn FileStore,
        plan: &BackupPlan,
        mut nodes: Vec<String>,
    ) -> Result<Option<Manifest>> {
        let transfer = &self.options.transfer;
        let (mut retries, mut coverage) =
            (Retries::new("backup", transfer), Coverage::new(plan.pieces));
        retries.run(async || self.check_earlier_parts(store, plan).await).await?;
        let mut most_parts = 0;
        loop {
            let round = async {
                coverage = destination::survey(store, plan, &coverage).await?;
                let manifest = destination::commit(store, plan, &coverage).await?;
                let mut open = Vec::from_iter(coverage.open_pieces());
                open.retain(|piece| transfer.part.has(*piece as usize));
                if manifest.is_some() || open.is_empty() {
                    return Ok(Some(manifest));
                }
                let owners = self.find_owners(&mut nodes).await?;
                check_origin(plan, &owners.origin)?;
                self.take_parts(plan, &jobs(&open, &owners, &coverage)?, &mut coverage)?;
                Ok::<_, Error>(None)
            };
            let result = round.await;
            let parts = coverage.parts().count();
            let has_advanced = parts > most_parts;
            if has_advanced {
                most_parts = parts;
                retries.reset();
            }
            match result {
                Ok(Some(manifest)) => return Ok(manifest),
                Ok(None) if has_advanced => {}
                Ok(None) => retries.wait(Error::transient("stored parts have disappeared")).await?,
                Err(error) => retries.wait(error).await?,
            }
        }
    }

    /// Deletes the damaged ones among the parts that an earlier run of this share has stored.
    async fn check_earlier_parts(&self, store: &dyn FileStore, plan: &BackupPlan) -> Result<()> {
        let transfer = &self.options.transfer;
        let stored = destination::survey(store, plan, &Coverage::new(plan.pieces)).await?;
        let own = Vec::from_iter(stored.parts().filter(|it| transfer.part.has(it.piece as usize)));
        let phase = Phase::new("check", &own);
        let checked = phase.run(transfer.parallel, async || {
            let store = self.location.connect(transfer.timeout())?;
            while let Some(part) = phase.next_job() {
                destination::discard_if_damaged(&*store, part).await?;
                phase.count_bytes(part.file_bytes as usize);
                phase.count_job();
            }
            Ok(())
        });
        checked.map(drop)
    }

    /// Adds the parts that succeed to `coverage`. Skips the other jobs of a node that has failed.
    fn take_parts(
        &self,
        plan: &BackupPlan,
        jobs: &[PartJob<'_>],
        coverage: &mut Coverage,
    ) -> Result<()> {
        let (phase, transfer) = (Phase::new("backup", jobs), &self.options.transfer);
        let failures = Mutex::new(BTreeMap::new());
        let failed = || failures.lock().unwrap_or_else(PoisonError::into_inner);
        let parts = phase.run(transfer.parallel, async || {
            // The bridge often shares its machine with a node, whose clients come first.
            sys::run_in_background();
            let (store, mut parts) = (self.location.connect(transfer.timeout())?, Vec::new());
            while let Some(job) = phase.next_job() {
                if failed().contains_key(&job.address) {
                    continue;
                }
                match self.take_part(&*store, plan, job, &phase).await {
                    Ok(part) => parts.push(part),
                    Err(error) if error.is_transient() => {
                        failed().insert(job.address.clone(), error);
                    }
                    Err(error) => return Err(error),
                }
            }
            Ok(parts)
        })?;
        for part in parts.into_iter().flatten() {
            coverage.add(part);
        }
        failed().pop_first().map_or(Ok(()), |(_, error)| Err(error))
    }

    async fn take_part(
        &self,
        store: &dyn FileStore,
        plan: &BackupPlan,
        job: &PartJob<'_>,
        phase: &Phase<'_, PartJob<'_>>,
    ) -> Result<PartEntry> {
        let file = format!("part-{:04}-{}.backup", job.piece, random_name());
        let mut upload = store.create(&file).await?;
        match self.copy(plan, job, file, &mut *upload, phase).await {
            Ok(part) => {
                destination::write_receipt(store, &part).await?;
                phase.count_job();
                Ok(part)
            }
            Err(error) => {
                upload.abort().await;
                Err(error)
            }
        }
    }

    /// Streams a part from its node to `upload`, and checks it on the way.
    async fn copy(
        &self,
        plan: &BackupPlan,
        PartJob { owners, address, piece, slots }: &PartJob<'_>,
        file: String,
        upload: &mut dyn Upload,
        phase: &Phase<'_, PartJob<'_>>,
    ) -> Result<PartEntry> {
        let request = AdminRequest::BackupPart {
            slots: slots.clone(),
            piece: Piece { number: *piece, count: plan.pieces },
            compress: !self.options.no_compress,
        };
        let (mut node, started) = (self.connect(address).await?, Instant::now());
        let (mut decoder, mut file_bytes) = (PartDecoder::new(), 0);
        node.send(&request).await;
        let summary = loop {
            match node.next_of_part().await? {
                PartEvent::Data(bytes) => {
                    decoder.push(bytes).await;
                    while decoder.next_block().or_retry(address)?.is_some() {}
                    upload.write(bytes).await?;
                    file_bytes += bytes.len() as u64;
                    phase.count_bytes(bytes.len());
                }
                PartEvent::End(PartOutcome::Complete(summary)) => break summary,
                PartEvent::End(PartOutcome::NotServed { reason }) => {
                    return Err(Error::transient(reason.escape_debug()).context(address));
                }
                PartEvent::End(PartOutcome::Busy) => {
                    if started.elapsed() > self.options.transfer.timeout() {
                        return Err(Error::transient(format!("{address} is busy with backups")));
                    }
                    tokio::time::sleep(BUSY_PAUSE).await;
                    node.send(&request).await;
                }
            }
        };
        check_origin(plan, &summary.origin).map_err(|error| error.context(address))?;
        let contents = decoder.finish().or_retry(address)?;
        upload.finish().await?;
        let (incident, plan) =
            (plan.incident(&summary.origin, &owners.holders), Some(plan.id.clone()));
        Ok(PartEntry {
            file,
            piece: *piece,
            slots: slots.clone(),
            file_bytes,
            plan,
            incident,
            contents,
        })
    }
}

/// Lists the missing parts so that neighbours have different nodes.
fn jobs<'j>(pieces: &[u32], owners: &'j Owners, coverage: &Coverage) -> Result<Vec<PartJob<'j>>> {
    let mut jobs = Vec::new();
    for &piece in pieces {
        for (address, owned) in &owners.slots {
            let slots = coverage.missing(piece, owned);
            jobs.extend((!slots.is_empty()).then(|| PartJob {
                owners,
                address: address.clone(),
                piece,
                slots,
            }));
        }
    }
    match jobs.is_empty() {
        true => Err(Error::transient("some slots have no primary: see `ringctl cluster status`")),
        false => Ok(jobs),
    }
}

/// Parts fit together only if their nodes divide the keys in the same way.
fn check_origin(plan: &BackupPlan, origin: &PartOrigin) -> Result<()> {
    match (&plan.cluster, &plan.seed) == (&origin.cluster, &origin.seed) {
        true => Ok(()),
        false => Err(Error::fatal(
            "the backup began in another cache, or before this node restarted: delete it, or \
             choose a new name",
        )),
    }
}

fn random_name() -> String {
    format!("{:016x}", RandomState::new().hash_one(()))
}
