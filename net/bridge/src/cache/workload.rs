//! What a pipeline will ask of its cache, and the check that the cache allows it.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::server::{ServerTraits, probe_dump};
use super::{CacheConfig, CacheConnection};
use crate::error::{Error, ErrorContext, Result};
use crate::pipeline::PipelineContext;

/// Whether a source sends a kind of change.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum Likelihood {
    #[default]
    Never,
    /// Only the input can tell.
    Possible,
    Expected,
}

/// The needs of a pipeline, which follow from its source and its `on_error`.
#[derive(Clone, Default)]
pub(crate) struct CacheWorkload {
    pub(crate) versions: Likelihood,
    pub(crate) clears: Likelihood,
    /// The file that lists the written keys, if the source has an end.
    pub(crate) journal: Option<PathBuf>,
    /// Whether the pipeline continues and succeeds although keys are left behind.
    pub(crate) accepts_losses: bool,
    /// Shared by all clones, so that a reconnection repeats no warning.
    pub(crate) is_checked: Arc<AtomicBool>,
}

impl CacheWorkload {
    /// Forgets the keys of earlier runs. Call it if the pipeline starts from the beginning.
    pub(crate) fn discard_journal(&self) -> Result<()> {
        let Some(path) = &self.journal else { return Ok(()) };
        match std::fs::remove_file(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => result.or_stop(format_args!("cannot remove {}", path.display())),
        }
    }

    /// Fails if the cache refuses what the source always sends, and warns about the rest. Only
    /// `check` and a dry run warn about changes that are merely possible.
    pub(super) async fn check(
        &self,
        config: &CacheConfig,
        server: &ServerTraits,
        connection: &mut CacheConnection,
        cx: &PipelineContext,
    ) -> Result<()> {
        let matters = |it| it == Likelihood::Expected || it == Likelihood::Possible && cx.dry_run;
        match &server.no_versions {
            Some(reason) if self.versions == Likelihood::Expected => {
                return Err(Error::fatal(reason));
            }
            Some(reason) if matters(self.versions) => {
                tracing::warn!("{}: {reason}. A change with a version stops the pipeline", cx.name);
            }
            _ => {}
        }
        if matters(self.clears)
            && !self.is_checked.load(Ordering::Relaxed)
            && let Some(reason) = find_dump_refusal(config, connection, cx).await?
        {
            let effect = match self.accepts_losses {
                true => "is skipped, and leaves old values in the cache",
                false => "stops the bridge",
            };
            tracing::warn!(
                "{}: {reason}. Otherwise a delete of a whole prefix, as after TRUNCATE or \
                 flush_all, {effect}",
                cx.name
            );
        }
        self.is_checked.store(true, Ordering::Relaxed);
        Ok(())
    }
}

/// Only `check` asks every primary, because a start must not depend on all of them.
async fn find_dump_refusal(
    config: &CacheConfig,
    connection: &mut CacheConnection,
    cx: &PipelineContext,
) -> Result<Option<String>> {
    if !cx.dry_run {
        return probe_dump(connection).await;
    }
    for address in connection.primaries().await?.addresses {
        let refusal = match CacheConnection::open(config, &address).await {
            Ok(mut primary) => probe_dump(&mut primary).await?,
            Err(error) => Some(format!("the bridge must be able to reach each primary ({error})")),
        };
        if refusal.is_some() {
            return Ok(refusal);
        }
    }
    Ok(None)
}
