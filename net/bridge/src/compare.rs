//! `compare`: finds the keys in which another site differs from this one, and repairs them there.
//!
//! It reads this site as a pipeline does, and asks the other one for the version of each key. A
//! difference counts if a second pass finds that the site which is behind has not changed the key.
//! So the result depends on no clock.

mod key_sets;
mod verdict;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use bytes::Bytes;
use ringcache_engine::Version;
use ringcache_protocol::client::MetaRequest;
use ringcache_replication::site::{SendMode, SiteAction, SiteRules, with_site};

use self::key_sets::KeySets;
use self::verdict::{Findings, KeyVerdict, Suspects, judge};
use crate::cache::{CacheConnection, FILE_ERROR, list_keys, push_command};
use crate::change::{Action, Change, Condition, unix_time};
use crate::config::Config;
use crate::endpoints::{SourceConfig, TargetConfig};
use crate::error::{Error, ErrorContext, Result, with_timeout};
use crate::pipeline::{PipelineContext, Source};
use crate::site::{Entry, RemoteSite, Reply, SiteConfig, check_numbers};
use crate::subscription::CacheSource;
use crate::subscription::{CacheSourceConfig, Consumer, SiteReading};

/// The time in which earlier changes arrive, if the pipelines work.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// Keys whose values are fetched together.
const FETCHED_KEYS_MAX: usize = 32;

#[derive(clap::Args)]
pub(crate) struct CompareOptions {
    /// The configuration (TOML)
    file: PathBuf,
    /// Compare only the sites of this pipeline
    #[arg(long, value_name = "NAME")]
    pipeline: Option<String>,
    /// Replace or remove stale values at the other site, and copy the missing ones
    #[arg(long)]
    repair: bool,
    /// Also remove keys that only the other site has, because it may have missed their deletes
    #[arg(long, requires = "repair")]
    prune: bool,
}

pub(crate) async fn run(options: &CompareOptions) -> Result<ExitCode> {
    let (config, mut results) = (Config::read(&options.file)?, Vec::new());
    for (name, pipeline) in &config.pipelines {
        if let (SourceConfig::Cache(from), TargetConfig::Site(to)) = (&pipeline.from, &pipeline.to)
            && options.pipeline.as_ref().is_none_or(|wanted| wanted == name)
        {
            let result = compare(from, to, &pipeline.context(name, true), options).await;
            results.push(
                result.inspect_err(|error| tracing::error!("{name}: {error}")).unwrap_or(false),
            );
        }
    }
    if results.is_empty() {
        let name = options.pipeline.as_ref().map_or(String::new(), |name| format!(" {name:?}"));
        return Err(Error::fatal(format!("no pipeline{name} has a site as its target")));
    }
    Ok(if results.contains(&false) { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Prints the findings, and returns whether the sites agree now.
async fn compare(
    from: &CacheSourceConfig,
    to: &SiteConfig,
    cx: &PipelineContext,
    options: &CompareOptions,
) -> Result<bool> {
    if options.prune && from.has_slots() {
        return Err(Error::fatal("--prune does not work with `slots`, which differ between sites"));
    }
    let remote =
        with_timeout(cx.timeout, "the other site", RemoteSite::connect_patiently(&to.cache()))
            .await?;
    let (listing, all) =
        (from.listing(), Consumer::Site(SiteReading { mode: SendMode::Values, relays: true }));
    let open =
        || with_timeout(cx.timeout, "the source", CacheSource::open(&listing, cx, None, all));
    let site = open().await?.site().expect("the source was opened for a site");
    check_numbers(site, remote.number)?;
    let rules = SiteRules { site, mode: to.send, relays: to.relay };
    let (findings, suspects) = (Findings::default(), Suspects::default());
    let mut comparison = SiteComparison {
        remote,
        rules,
        refills: to.refill,
        began: Instant::now(),
        findings,
        suspects,
    };
    let mut keys = options.prune.then(KeySets::new).transpose().or_stop(FILE_ERROR)?;
    if let Some(keys) = &mut keys {
        comparison.list_other(keys, (from, to), cx.timeout).await?;
        tokio::time::sleep(SETTLE_TIME).await;
    }
    loop {
        comparison.findings = Findings::new(options.repair, comparison.remote.evicts);
        let mut source = open().await?;
        while let Some(mut batch) = source.read().await? {
            batch.changes.retain(|change| MetaRequest::is_valid_key(&change.key));
            for change in batch.changes.iter().filter(|change| change.action != Action::Delete) {
                keys.iter_mut()
                    .try_for_each(|keys| keys.add_own(&change.key))
                    .or_stop(FILE_ERROR)?;
            }
            with_timeout(cx.timeout, "the other site", comparison.check(&batch.changes)).await?;
            source.commit().await?;
        }
        drop(source);
        if !comparison.suspects.begin_second_pass() {
            break;
        }
        tokio::time::sleep(SETTLE_TIME).await;
    }
    if let Some(keys) = keys {
        comparison.prune(keys, cx.timeout).await?;
    }
    print!("{}", comparison.findings.describe(&cx.name, [site, comparison.remote.number]));
    Ok(comparison.findings.is_success())
}

struct SiteComparison {
    remote: RemoteSite,
    rules: SiteRules,
    refills: bool,
    began: Instant,
    suspects: Suspects,
    findings: Findings,
}

impl SiteComparison {
    /// The version of each key at the other site. `me` leaves the records as they are.
    async fn versions(
        &mut self,
        keys: impl Iterator<Item = &[u8]> + Clone,
    ) -> Result<Vec<Option<Version>>> {
        let (connection, mut requests) = (&mut self.remote.connection, Vec::new());
        for key in keys.clone() {
            push_command(&mut requests, b"me ", key, None);
            requests.extend_from_slice(b"\r\n");
        }
        connection.send(&requests).await?;
        let mut versions = Vec::new();
        for _ in keys {
            let line = connection.line().await?;
            let version = String::from_utf8_lossy(&line)
                .rsplit_once(" version=")
                .and_then(|it| it.1.parse().ok());
            if version.is_none() && line != "EN" {
                return Err(connection.unexpected(&line));
            }
            versions.push(version.map(|version| with_site(Version(version), self.remote.number)));
        }
        Ok(versions)
    }

    async fn check(&mut self, changes: &[Change]) -> Result<()> {
        let changes = Vec::from_iter(
            changes.iter().filter(|it| !self.remote.connection.locks.cover(&it.key)),
        );
        let versions = self.versions(changes.iter().map(|change| &change.key[..])).await?;
        let (rules, other) = (self.rules, self.remote.number);
        let judged = changes.into_iter().zip(versions).map(|(it, there)| {
            (it, self.suspects.confirm(it, there, judge(it, there, rules, other)))
        });
        let mut judged: Vec<_> = judged.collect();
        self.accept_equal_values(&mut judged).await?;
        let (mut repairs, mut seen) = (Vec::new(), rustc_hash::FxHashSet::default());
        // A key can have replaced deletes in addition to its value.
        judged.sort_by_key(|(change, _)| std::cmp::Reverse(change.version()));
        for (change, verdict) in judged {
            if verdict != KeyVerdict::Fine && !seen.insert(&change.key) {
                continue;
            }
            self.findings.count(change, verdict);
            let entry = Entry::of(change, SendMode::Values);
            let is_sent = rules.mode == SendMode::Values && self.remote.accepts(&entry);
            let entry = if is_sent { entry } else { entry.as_removal(SiteAction::Invalidate) };
            if self.findings.repairs && matches!(verdict, KeyVerdict::Older | KeyVerdict::Missing) {
                repairs.push((entry.as_repair(self.refills), verdict));
            }
        }
        self.repair(repairs).await
    }

    /// Without `values`, the sites fill their keys themselves, so only the contents count.
    async fn accept_equal_values(&mut self, judged: &mut [(&Change, KeyVerdict)]) -> Result<()> {
        let differs = |(change, verdict): &&mut (&Change, KeyVerdict)| {
            change.action != Action::Delete
                && matches!(verdict, KeyVerdict::Older | KeyVerdict::Newer)
        };
        let mut suspects = Vec::from_iter(
            judged.iter_mut().filter(differs).filter(|_| self.rules.mode != SendMode::Values),
        );
        for suspects in suspects.chunks_mut(FETCHED_KEYS_MAX) {
            let keys = Vec::from_iter(suspects.iter().map(|(change, _)| change.key.clone()));
            for (suspect, there) in
                suspects.iter_mut().zip(self.remote.connection.fetch(&keys).await?)
            {
                let content = |change: &Change| match &change.action {
                    Action::Set { value, flags, .. } => Some((value.clone(), *flags)),
                    _ => None,
                };
                if there.is_none_or(|there| content(&there) == content(suspect.0)) {
                    suspect.1 = KeyVerdict::Fine;
                }
            }
        }
        Ok(())
    }

    async fn repair(&mut self, mut entries: Vec<(Entry<'_>, KeyVerdict)>) -> Result<()> {
        while !entries.is_empty() {
            let (connection, mut requests) = (&mut self.remote.connection, Vec::new());
            entries
                .iter()
                .for_each(|(it, _)| it.push_command(unix_time().as_secs() as u32, &mut requests));
            connection.send(&requests).await?;
            for (entry, verdict) in std::mem::take(&mut entries) {
                let line = connection.line().await?;
                match (Reply::of(&line), verdict) {
                    (Reply::NoRoom, _) if entry.has_value() => {
                        entries.push((entry.as_removal(SiteAction::Invalidate), verdict))
                    }
                    (Reply::Applied, KeyVerdict::Missing) if entry.has_value() => {}
                    (Reply::Applied | Reply::Superseded | Reply::Refused, KeyVerdict::Missing) => {
                        self.findings.left_out += 1
                    }
                    (Reply::Applied | Reply::Superseded | Reply::Refused, _) => {}
                    _ => return Err(connection.unexpected(&line)),
                }
            }
        }
        Ok(())
    }

    /// Adds the keys of the other site.
    async fn list_other(
        &mut self,
        keys: &mut KeySets,
        (from, to): (&CacheSourceConfig, &SiteConfig),
        timeout: Duration,
    ) -> Result<()> {
        let config = to.cache().with_route(timeout).await?;
        if !config.route.reaches_primaries() {
            return Err(Error::fatal(
                "--prune must reach each primary of the other site, to list its keys",
            ));
        }
        let primaries =
            with_timeout(timeout, "the other site", self.remote.connection.primaries()).await?;
        for address in &primaries.addresses {
            let mut dump =
                with_timeout(timeout, address, CacheConnection::open(&config, address)).await?;
            let covers =
                |key: &[u8]| from.has_prefix_of(key) && !self.remote.connection.locks.cover(key);
            let left = list_keys(&mut dump, b"lru_crawler mgdump hash\r\n", covers, |key| {
                keys.add_other(key)
            });
            left.await?.map_or(Ok(()), |reason| Err(Error::fatal(reason)))?;
        }
        if with_timeout(timeout, "the other site", self.remote.connection.primaries()).await?
            != primaries
        {
            return Err(Error::fatal(
                "the other site has changed while its keys were listed: try again",
            ));
        }
        Ok(())
    }

    /// Removes the keys that only the other site has.
    async fn prune(&mut self, keys: KeySets, timeout: Duration) -> Result<()> {
        self.findings.pruned = Some(0);
        for page in keys.only_other() {
            let page = page.or_stop(FILE_ERROR)?;
            with_timeout(timeout, "the other site", self.remove(&page)).await?;
        }
        Ok(())
    }

    async fn remove(&mut self, keys: &[Bytes]) -> Result<()> {
        let versions = self.versions(keys.iter().map(|key| &key[..])).await?;
        // A key that was written there meanwhile may be on its way. `time` is rounded down.
        let since = self.remote.unix_seconds * 1000 + 1000;
        let meanwhile = since..=since + self.began.elapsed().as_millis() as u64;
        let removal = |(key, version): (&Bytes, Option<Version>)| {
            // The next version, with this site's number: it spares later writes, and does not
            // return.
            let next = (version.filter(|it| !meanwhile.contains(&it.unix_millis()))?.0 | 63)
                + 1
                + u64::from(self.rules.site);
            Some(Change::new(key.clone(), Action::Delete, Condition::Version(next)))
        };
        let removals = Vec::from_iter(keys.iter().zip(versions).filter_map(removal));
        *self.findings.pruned.get_or_insert(0) += removals.len() as u64;
        self.repair(
            removals
                .iter()
                .map(|it| (Entry::of(it, SendMode::Values), KeyVerdict::Older))
                .collect(),
        )
        .await
    }
}
