//! The settings of a source, and the rules that follow from them. No I/O.

use std::num::{NonZeroU16, NonZeroU32, NonZeroU64, NonZeroUsize};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde::Deserialize;

use super::content::MessageContent;
use super::inflow::WAITING_BYTES_MAX;
use super::limits::QueueLimits;
use super::queue::QueueOpener;
use crate::change::{Batch, Change};
use crate::error::Result;
use crate::gap::{Gap, GapKind, OnGap, Repair};
use crate::pipeline::PipelineContext;
use crate::queues::message::{Format, MESSAGE_BYTES_MAX, RecordRule, too_large};
use crate::tls::TlsConfig;

const PREFETCH_MESSAGES: u16 = 512;

/// `type = "rabbitmq"` as a source.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RabbitSourceConfig {
    pub(super) url: String,
    pub(super) tls: Option<TlsConfig>,
    pub(super) queue: String,
    #[serde(default)]
    format: Format,
    record: Option<RecordRule>,
    /// The limit for unacknowledged messages.
    prefetch: Option<NonZeroU16>,
    max_message_size: Option<NonZeroUsize>,
    /// In seconds. This and the next two name limits that the queue's arguments do not show.
    message_ttl: Option<NonZeroU32>,
    max_length: Option<NonZeroU32>,
    max_length_bytes: Option<NonZeroU64>,
    on_gap: Option<OnGap>,
    /// The bridge's `state` directory.
    #[serde(skip)]
    pub(crate) state: PathBuf,
    #[serde(skip)]
    pub(super) opener: QueueOpener,
    /// The average size of a change in the last batch, kept between connections.
    #[serde(skip)]
    recent_bytes: Arc<AtomicUsize>,
}

impl RabbitSourceConfig {
    /// By default, keys are deleted only if they have a prefix.
    pub(crate) fn on_gap(&self, kind: GapKind) -> OnGap {
        self.on_gap.unwrap_or(match kind {
            _ if !self.prefix().is_empty() => OnGap::Copy,
            GapKind::LostChanges => OnGap::Stop,
            GapKind::MissedChanges | GapKind::LostRecords => OnGap::Keep,
        })
    }

    pub(crate) fn stores_values(&self) -> bool {
        self.format.stores_values(self.record.as_ref())
    }

    pub(super) fn handle_gap(&self, cause: &str, cx: &PipelineContext) -> Result<Repair> {
        let gap = Gap::in_source(format!("the queue {} {cause}", self.queue));
        cx.handle_gap(&gap, self.on_gap(gap.kind))
    }

    pub(super) fn stated_limits(&self) -> QueueLimits {
        QueueLimits {
            ttl: self.message_ttl.map(|seconds| Duration::from_secs(seconds.get().into())),
            length: self.max_length.map(NonZeroU32::get),
            bytes: self.max_length_bytes.map(NonZeroU64::get),
        }
    }

    pub(super) fn prefix(&self) -> &str {
        self.record.as_ref().map_or("", RecordRule::prefix)
    }

    pub(super) fn message_bytes_max(&self) -> usize {
        self.max_message_size.map_or(MESSAGE_BYTES_MAX, NonZeroUsize::get)
    }

    pub(super) fn change_of(&self, content: &MessageContent) -> Result<Change, String> {
        if content.bytes > self.message_bytes_max() {
            return Err(too_large(self.message_bytes_max()));
        }
        content.as_message().to_change(self.format, self.record.as_ref())
    }

    pub(super) fn origin(&self, bytes: usize) -> String {
        if bytes > self.message_bytes_max() {
            return format!("a message in the queue {}", self.queue);
        }
        format!("a message of {bytes} bytes in the queue {}", self.queue)
    }

    /// While unread messages fill the socket, heartbeats do not arrive, and a slow target ends the
    /// connection. The next connection therefore asks only for as many as fit into memory.
    pub(super) fn prefetch(&self) -> u16 {
        let fitting = WAITING_BYTES_MAX / self.recent_bytes.load(Ordering::Relaxed).max(1);
        let wanted = self.prefetch.map_or(PREFETCH_MESSAGES, NonZeroU16::get);
        fitting.clamp(1, wanted.into()) as u16
    }

    /// Remembers the size of the changes in `batch` for [`Self::prefetch`].
    pub(super) fn note_sizes(&self, batch: &Batch) {
        let average = batch.bytes / batch.changes.len().max(1);
        self.recent_bytes.store(average, Ordering::Relaxed);
    }
}
