//! The list of all types of sources and targets. Opens the one that a configuration names.

use std::path::PathBuf;

use serde::Deserialize;
use serde_json::Value;

use crate::cache::{CacheConfig, CacheWorkload, Likelihood};
use crate::error::Result;
use crate::files::{ExportConfig, ImportConfig};
use crate::pipeline::{PipelineContext, Source, Target};
use crate::postgres::PostgresSourceConfig;
use crate::queues::kafka::{KafkaSourceConfig, KafkaTargetConfig};
use crate::queues::rabbitmq::{RabbitSourceConfig, RabbitTargetConfig};
use crate::sql::{LoadConfig, TableConfig};
use crate::subscription::CacheSourceConfig;

/// The `from` table of a pipeline.
#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub(crate) enum SourceConfig {
    Cache(CacheSourceConfig),
    Kafka(KafkaSourceConfig),
    Rabbitmq(RabbitSourceConfig),
    File(ImportConfig),
    Sql(LoadConfig),
    PostgresChanges(PostgresSourceConfig),
}

/// The `to` table of a pipeline.
#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub(crate) enum TargetConfig {
    Cache(CacheConfig),
    Kafka(KafkaTargetConfig),
    Rabbitmq(RabbitTargetConfig),
    File(ExportConfig),
    Sql(TableConfig),
}

impl SourceConfig {
    /// Whether [`Self::open`] may rightly take long, and applies the timeout itself where it fits.
    pub(crate) fn may_open_slowly(&self) -> bool {
        matches!(self, Self::Sql(_))
    }

    /// Describes what this source sends to `cache`. Only a source with an end uses `journal`.
    pub(crate) fn workload(&self, cache: &CacheConfig, journal: PathBuf) -> CacheWorkload {
        use Likelihood::{Expected, Never, Possible};
        let (versions, clears, is_finite) = match self {
            Self::Cache(config) => (Expected, Expected, config.is_finite()),
            Self::Kafka(_) | Self::Rabbitmq(_) => (Possible, Possible, false),
            Self::File(_) => (Possible, Possible, true),
            Self::Sql(_) => (Expected, Never, true),
            Self::PostgresChanges(_) if cache.remember_deletes == Some(0) => {
                (Never, Expected, false)
            }
            Self::PostgresChanges(_) => (Expected, Expected, false),
        };
        let journal = is_finite.then_some(journal);
        CacheWorkload { versions, clears, journal, ..CacheWorkload::default() }
    }

    /// Connects and checks the source. `position` is that of the last batch that was written.
    pub(crate) async fn open(
        &self,
        cx: &PipelineContext,
        position: Option<&Value>,
        target: &TargetConfig,
    ) -> Result<Box<dyn Source>> {
        match self {
            Self::Cache(config) => {
                config.open(position, matches!(target, TargetConfig::Sql(_))).await
            }
            Self::Kafka(config) => config.open(cx).await,
            Self::Rabbitmq(config) => config.open(cx, position).await,
            Self::File(config) => config.open(cx, position),
            Self::Sql(config) => config.open(cx, position, target.cache().is_some()).await,
            Self::PostgresChanges(config) => config.open(cx, position, target.cache()).await,
        }
    }
}

impl TargetConfig {
    /// The maximum number of changes per write. A larger batch is split, and each write has its own
    /// timeout.
    pub(crate) fn changes_per_write_max(&self) -> usize {
        if let Self::Sql(_) = self { TableConfig::TRANSACTION_CHANGES_MAX } else { usize::MAX }
    }

    pub(crate) fn cache(&self) -> Option<&CacheConfig> {
        if let Self::Cache(config) = self { Some(config) } else { None }
    }

    /// Connects and checks the target. `position` is the last saved [`Target::position`].
    pub(crate) async fn open(
        &self,
        cx: &PipelineContext,
        position: Option<&Value>,
    ) -> Result<Box<dyn Target>> {
        match self {
            Self::Cache(config) => config.open(cx).await,
            Self::Kafka(config) => config.open(cx).await,
            Self::Rabbitmq(config) => config.open(cx).await,
            Self::File(config) => config.open(position),
            Self::Sql(config) => config.open(cx).await,
        }
    }
}
