//! The list of all types of sources and targets. Opens the one that a configuration names.

use std::path::PathBuf;

use serde::Deserialize;
use serde_json::Value;

use crate::cache::{CacheConfig, CacheWorkload, Likelihood};
use crate::error::Result;
use crate::files::{ExportConfig, ImportConfig};
use crate::gap::{GapKind, OnGap};
use crate::pipeline::{PipelineContext, Source, Target, TargetWatch};
use crate::postgres::PostgresSourceConfig;
use crate::queues::kafka::{KafkaSource, KafkaSourceConfig, KafkaTargetConfig};
use crate::queues::rabbitmq::{RabbitSource, RabbitSourceConfig, RabbitTargetConfig};
use crate::site::SiteConfig;
use crate::sql::{LoadConfig, TableConfig};
use crate::subscription::CacheSource;
use crate::subscription::{CacheSourceConfig, Consumer};

/// The `from` table of a pipeline. `config` turns its `type` into the name of the variant.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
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
#[serde(rename_all = "kebab-case")]
pub(crate) enum TargetConfig {
    Cache(CacheConfig),
    Kafka(KafkaTargetConfig),
    Rabbitmq(RabbitTargetConfig),
    File(ExportConfig),
    Sql(TableConfig),
    Site(SiteConfig),
}

impl SourceConfig {
    /// Whether [`Self::open`] may rightly take long, and applies the timeout itself where it fits.
    pub(crate) fn may_open_slowly(&self) -> bool {
        matches!(self, Self::Sql(_))
    }

    /// Whether the source has an end.
    pub(crate) fn is_finite(&self) -> bool {
        match self {
            Self::Cache(config) => config.is_finite(),
            Self::File(_) | Self::Sql(_) => true,
            Self::Kafka(_) | Self::Rabbitmq(_) | Self::PostgresChanges(_) => false,
        }
    }

    /// Whether the target is expected to hold the records of this source.
    pub(crate) fn fills_target(&self) -> bool {
        match self {
            Self::Kafka(config) => config.stores_values(),
            Self::Rabbitmq(config) => config.stores_values(),
            Self::PostgresChanges(_) => false,
            Self::Cache(_) | Self::File(_) | Self::Sql(_) => true,
        }
    }

    /// The reaction to a gap of this kind.
    pub(crate) fn on_gap(&self, kind: GapKind) -> OnGap {
        match self {
            Self::Cache(config) => config.on_gap(),
            Self::Kafka(config) => config.on_gap(kind),
            Self::Rabbitmq(config) => config.on_gap(kind),
            Self::PostgresChanges(config) => config.on_gap(kind),
            Self::File(_) | Self::Sql(_) => OnGap::Stop,
        }
    }

    /// Describes what this source sends to `cache`. Only a source with an end uses `journal`.
    pub(crate) fn workload(&self, cache: &CacheConfig, journal: PathBuf) -> CacheWorkload {
        use Likelihood::{Expected, Never, Possible};
        let (versions, clears) = match self {
            Self::Kafka(_) | Self::Rabbitmq(_) | Self::File(_) => (Possible, Possible),
            Self::Sql(_) => (Expected, Never),
            Self::PostgresChanges(_) if cache.remember_deletes == Some(0) => (Never, Expected),
            Self::Cache(_) | Self::PostgresChanges(_) => (Expected, Expected),
        };
        let journal = self.is_finite().then_some(journal);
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
                let source = CacheSource::open(config, cx, position, target.consumer()).await?;
                if let (TargetConfig::Site(site), Some(own)) = (target, source.site()) {
                    site.note_own_site(own)?;
                }
                Ok(Box::new(source))
            }
            Self::Kafka(config) => {
                Ok(Box::new(KafkaSource::open(config, cx, position, target.cache()).await?))
            }
            Self::Rabbitmq(config) => RabbitSource::open(config, cx, position).await,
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

    fn consumer(&self) -> Consumer {
        match self {
            Self::Sql(_) => Consumer::Table,
            Self::Site(config) => Consumer::Site(config.reading()),
            Self::Cache(_) | Self::Kafka(_) | Self::Rabbitmq(_) | Self::File(_) => Consumer::Mirror,
        }
    }

    /// Returns `None` if the target cannot tell what it has lost.
    pub(crate) fn watch(&self, cx: &PipelineContext) -> Option<Box<dyn TargetWatch>> {
        match self {
            Self::Cache(config) => Some(config.watch()),
            Self::Kafka(config) => Some(config.watch(cx)),
            Self::Site(config) => Some(config.watch()),
            Self::Rabbitmq(_) | Self::File(_) | Self::Sql(_) => None,
        }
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
            Self::Site(config) => config.open(cx).await,
        }
    }
}
