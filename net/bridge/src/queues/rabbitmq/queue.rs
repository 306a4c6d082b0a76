//! Finds or creates a queue, and learns its type, its arguments and the user's rights without
//! taking a message.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use lapin::Channel;
use lapin::options::{BasicConsumeOptions, BasicQosOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable, ShortString};

use super::declaration::QueueDeclaration;
use super::{ACCESS_REFUSED, Broker, NOT_FOUND, PRECONDITION_FAILED, classify, kind_of};
use crate::error::{Error, Result};
use crate::pipeline::PipelineContext;

/// More than the options and arguments that the broker compares.
const DIFFERENCES_MAX: usize = 32;
/// How long the owner of a deleted classic queue has to declare it again.
const OWNER_TIME_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq)]
pub(super) enum QueueType {
    Classic,
    Quorum,
    Stream,
    Unknown,
}

/// The numbers of messages and consumers that the broker reports for a queue.
#[derive(Clone, Copy, Default)]
pub(super) struct QueueCounts {
    /// The number of messages that no consumer holds.
    pub ready_messages: u32,
    pub consumers: u32,
}

impl QueueCounts {
    /// Errors: the queue is missing. The broker then closes `channel`.
    pub async fn fetch(channel: &Channel, queue: &ShortString) -> lapin::Result<Self> {
        let passive = QueueDeclareOptions { passive: true, ..Default::default() };
        let found = channel.queue_declare(queue.clone(), passive, FieldTable::default()).await?;
        Ok(Self { ready_messages: found.message_count(), consumers: found.consumer_count() })
    }
}

/// The state of a queue when a connection was opened.
pub(super) struct QueueState {
    /// An error if the user may not read the queue.
    pub queue_type: Result<QueueType>,
    pub counts: QueueCounts,
    /// Whether the queue was missing at this connection.
    pub is_new: bool,
}

/// What the earlier connections of this process have learned about a queue.
#[derive(Default)]
struct QueueHistory {
    /// `None` until the queue has been opened.
    queue_type: Option<QueueType>,
    missing_since: Option<Instant>,
    was_deleted: bool,
}

impl QueueHistory {
    /// Notes that the queue is missing, and returns whether the bridge may create it. The owner of
    /// a deleted queue could not declare it again if a queue with other arguments had its name.
    fn note_missing(&mut self) -> bool {
        let Some(queue_type) = self.queue_type else { return true };
        self.was_deleted = true;
        let missing_for = self.missing_since.get_or_insert_with(Instant::now).elapsed();
        queue_type == QueueType::Classic && missing_for >= OWNER_TIME_MAX
    }

    fn note_opened(&mut self, queue_type: QueueType) {
        self.queue_type = Some(queue_type);
        self.missing_since = None;
    }
}

/// Opens the queue of a source or target. Its clones share the history of that queue.
#[derive(Clone, Default)]
pub(super) struct QueueOpener {
    history: Arc<Mutex<QueueHistory>>,
}

impl QueueOpener {
    /// Creates a missing queue, except in a dry run. Errors: the user may not create it, or it was
    /// deleted while the pipeline ran and is left to its owner.
    pub async fn open(
        &self,
        broker: &Broker,
        queue: &ShortString,
        cx: &PipelineContext,
    ) -> Result<QueueState> {
        let declared = QueueCounts::fetch(&broker.spare_channel().await?, queue).await;
        let is_missing = declared.as_ref().is_err_and(|error| kind_of(error) == Some(&NOT_FOUND));
        let is_left_to_owner = is_missing && !self.history().note_missing();
        let counts = match declared {
            Ok(counts) => counts,
            Err(error) if !is_missing => return Err(classify(error)),
            Err(_) if is_left_to_owner => {
                return Err(Error::transient(format!(
                    "the queue {queue} was deleted: create it again with its type, arguments and \
                     bindings"
                )));
            }
            Err(_) => create(broker, queue, cx).await.map(|()| QueueCounts::default())?,
        };
        let queue_type = match find_type(broker, queue).await {
            Err(error) if kind_of(&error) == Some(&NOT_FOUND) => {
                if !(is_missing && cx.dry_run) {
                    return Err(self.note_loss(queue));
                }
                Ok(QueueType::Unknown)
            }
            Err(error) if kind_of(&error) != Some(&ACCESS_REFUSED) => return Err(classify(error)),
            found => found.map_err(classify),
        };
        self.history().note_opened(*queue_type.as_ref().unwrap_or(&QueueType::Unknown));
        Ok(QueueState { queue_type, counts, is_new: is_missing })
    }

    /// Repeats the declaration of an opened queue until the broker accepts it, which changes
    /// nothing. Returns what it has learned, and warns if that is not everything.
    pub async fn find_declaration(
        &self,
        broker: &Broker,
        queue: &ShortString,
        cx: &PipelineContext,
    ) -> Result<QueueDeclaration> {
        let mut found = QueueDeclaration::plain();
        let mut refusal = String::new();
        for _ in 0..DIFFERENCES_MAX {
            let channel = broker.spare_channel().await?;
            match channel.queue_declare(queue.clone(), found.options, found.probe()).await {
                Ok(_) => {
                    channel.close(200, "".into()).await.map_err(classify)?;
                    return Ok(found);
                }
                Err(error) if kind_of(&error).is_none() => return Err(classify(error)),
                Err(error) => refusal = error.to_string(),
            }
            if QueueDeclaration::is_creation_refused(&refusal) {
                return Err(self.note_loss(queue));
            }
            if found.correct(&refusal).is_none() {
                break;
            }
        }
        tracing::warn!(
            "{}: cannot read all arguments of the queue {queue}. If it drops messages, that leaves \
             stale values unless you set `message_ttl`, `max_length` or `max_length_bytes`. The \
             broker replied: {refusal}",
            cx.name
        );
        Ok(found)
    }

    /// Notes that the queue is missing although this connection has found it. Returns the error.
    fn note_loss(&self, queue: &ShortString) -> Error {
        self.note_deletion();
        Error::transient(format!("the queue {queue} was deleted while the bridge connected"))
    }

    fn history(&self) -> MutexGuard<'_, QueueHistory> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the queue has been missing since an earlier connection of this process.
    pub fn was_deleted(&self) -> bool {
        self.history().was_deleted
    }

    pub fn note_deletion(&self) {
        self.history().was_deleted = true;
    }

    /// Call it when the checkpoint has the deletion.
    pub fn forget_deletion(&self) {
        self.history().was_deleted = false;
    }
}

async fn create(broker: &Broker, queue: &ShortString, cx: &PipelineContext) -> Result<()> {
    let durable = QueueDeclaration::plain().options;
    // The broker checks the user's rights first, and then refuses the invalid length.
    let arguments = if cx.dry_run { argument("x-max-length", "check") } else { <_>::default() };
    match broker.spare_channel().await?.queue_declare(queue.clone(), durable, arguments).await {
        Err(error) if cx.dry_run && kind_of(&error) == Some(&PRECONDITION_FAILED) => {}
        created => {
            let missing = format!("the queue {queue} does not exist, and cannot be created");
            created.map_err(|error| classify(error).context(missing))?;
        }
    }
    tracing::warn!(
        "{}: {} the queue {queue}, which was missing, with the broker's default type (usually \
         classic), no arguments and no bindings. For a quorum queue, create it before the bridge \
         starts",
        cx.name,
        if cx.dry_run { "would create" } else { "created" },
    );
    Ok(())
}

/// AMQP has no request for the type, so this asks for a consumer that every type refuses in its own
/// words: only a stream accepts an offset, and a stream needs a prefetch limit.
async fn find_type(broker: &Broker, queue: &ShortString) -> lapin::Result<QueueType> {
    let channel = broker.connection.create_channel().await?;
    channel.basic_qos(0, BasicQosOptions::default()).await?;
    let (tag, options) = (ShortString::default(), BasicConsumeOptions::default());
    let offset = argument("x-stream-offset", "next");
    let refusal = match channel.basic_consume(queue.clone(), tag, options, offset).await {
        Ok(_) => return channel.close(200, "".into()).await.map(|()| QueueType::Unknown),
        Err(error) if kind_of(&error) == Some(&PRECONDITION_FAILED) => error.to_string(),
        Err(error) => return Err(error),
    };
    let signs = [
        ("queue type rabbit_classic_queue", QueueType::Classic),
        ("queue type rabbit_quorum_queue", QueueType::Quorum),
        ("prefetch count is not set", QueueType::Stream),
    ];
    let found = signs.into_iter().find(|(sign, _)| refusal.contains(sign));
    Ok(found.map_or(QueueType::Unknown, |(_, queue_type)| queue_type))
}

fn argument(name: &str, value: &str) -> FieldTable {
    let mut table = FieldTable::default();
    table.insert(name.into(), AMQPValue::LongString(value.into()));
    table
}
