//! The settings of a cache source.

use std::path::PathBuf;

use serde::Deserialize;

use super::slots::SlotSet;
use crate::gap::OnGap;
use crate::tls::TlsConfig;

/// `type = "cache"` as a source.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct CacheSourceConfig {
    /// Replication ports: some nodes of a cluster, or a primary and its replicas.
    pub(super) nodes: Vec<String>,
    pub(super) secret_file: Option<PathBuf>,
    pub(super) tls: Option<TlsConfig>,
    #[serde(default)]
    pub(super) prefixes: Vec<String>,
    pub(super) slots: Option<SlotSet>,
    /// Whether the first start delivers the records that exist already.
    #[serde(default = "default_true")]
    pub(super) copy: bool,
    /// Whether the source continues after it has caught up.
    #[serde(default = "default_true")]
    pub(super) follow: bool,
    pub(super) on_gap: Option<OnGap>,
}

fn default_true() -> bool {
    true
}

impl CacheSourceConfig {
    /// Whether the source ends when it has caught up.
    pub(crate) fn is_finite(&self) -> bool {
        !self.follow
    }

    pub(crate) fn on_gap(&self) -> OnGap {
        self.on_gap.unwrap_or(OnGap::Copy)
    }

    /// Makes a gap delete nothing, unless `on_gap` asks for a flush.
    pub(crate) fn keep_target_after_gaps(&mut self) {
        self.on_gap = self.on_gap.filter(|it| *it != OnGap::Copy).or(Some(OnGap::Keep));
    }

    /// The same source, which reads all existing records and then ends.
    pub(crate) fn listing(&self) -> Self {
        Self { copy: true, follow: false, on_gap: Some(OnGap::Keep), ..self.clone() }
    }

    /// Whether the source selects keys by their slot.
    pub(crate) fn has_slots(&self) -> bool {
        self.slots.is_some()
    }

    pub(crate) fn has_prefix_of(&self, key: &[u8]) -> bool {
        self.cleared_prefixes().any(|prefix| key.starts_with(prefix.as_bytes()))
    }

    pub(super) fn cleared_prefixes(&self) -> impl Iterator<Item = &str> {
        self.prefixes.iter().map(String::as_str).chain(self.prefixes.is_empty().then_some(""))
    }
}
