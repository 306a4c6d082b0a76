//! `ringctl explain-miss`: what the node that serves a key knows about it.

use ringcache_engine::limits::KEY_BYTES_MAX;
use ringcache_engine::{KeyHash, KeyHistory, Now, RemovalCause};
use serde::{Deserialize, Serialize};

use super::keys::ListedKey;
use super::members::MemberConnection;
use super::messages::AdminRequest;
use super::{AdminContext, Failure};
use crate::cluster::routes::Destination;
use crate::key_text::{escape, unescape};
use crate::limits::MEMBER_SILENCE_MAX;

/// The result of `explain-miss`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissExplanation {
    /// The key, as [`escape`] returns it.
    pub key: String,
    /// What is known about it.
    #[serde(flatten)]
    pub state: KeyState,
    /// The key's slot, in a cluster.
    pub slot: Option<u16>,
    /// The node that has answered, if it is not the one that was asked.
    pub node: Option<String>,
    /// Time since the answering node started. It knows nothing that happened earlier.
    pub uptime_seconds: u32,
}

/// A [`KeyHistory`] for operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
#[expect(missing_docs, reason = "the names are those of `KeyHistory` and `RemovalCause`")]
pub enum KeyState {
    Present { record: ListedKey },
    Deleted { seconds_ago: Option<u32> },
    Expired { seconds_ago: Option<u32> },
    Evicted { seconds_ago: Option<u32> },
    Flushed { seconds_ago: Option<u32> },
    NeverSeen,
    Unknown { remembered: usize },
}

impl KeyState {
    fn of(history: KeyHistory<'_>, now: Now) -> Self {
        match history {
            KeyHistory::Present(record) => Self::Present { record: ListedKey::of(&record, now) },
            KeyHistory::Removed { cause, at } => {
                let seconds_ago = at.map(|at| now.wall.0.saturating_sub(at.0));
                match cause {
                    RemovalCause::Deleted => Self::Deleted { seconds_ago },
                    RemovalCause::Expired => Self::Expired { seconds_ago },
                    RemovalCause::Evicted => Self::Evicted { seconds_ago },
                    RemovalCause::Flushed => Self::Flushed { seconds_ago },
                }
            }
            KeyHistory::NeverSeen => Self::NeverSeen,
            KeyHistory::Unknown { remembered } => Self::Unknown { remembered },
        }
    }
}

/// Explains a key of this node, or with `asks_others` of any node of its cluster.
///
/// Errors: the key is invalid; no node serves it; its node does not answer.
pub(super) fn explain(
    context: &AdminContext,
    text: &str,
    asks_others: bool,
) -> Result<MissExplanation, Failure> {
    let (node, key) = (&context.node, unescape(text));
    if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
        return Err(Failure(format!("a key has 1 to {KEY_BYTES_MAX} bytes, not {}", key.len())));
    }
    let hash = KeyHash::of(&key);
    let routes = node.cluster.as_ref().map(|cluster| cluster.routes());
    match routes.as_ref().map(|routes| routes.destination(hash.slot())) {
        None | Some(Destination::Here) => {}
        Some(Destination::Node(owner)) if asks_others => {
            let failed = |why| Failure(format!("the key's node is {}: {why}", owner.address));
            return ask(context, &owner.address, text).map_err(failed);
        }
        Some(_) => {
            let why = "no node serves this key at the moment: see `ringctl cluster status`";
            return Err(Failure(why.to_owned()));
        }
    }
    let (started, slot) = (node.started, routes.map(|_| hash.slot().0));
    Ok(context.tasks.run_on(hash.shard(node.config.workers).0, move |worker| MissExplanation {
        key: escape(&key),
        state: KeyState::of(worker.shard.history(&key, worker.now), worker.now),
        slot,
        node: None,
        uptime_seconds: worker.now.seconds.0.saturating_sub(started.0),
    })?)
}

fn ask(context: &AdminContext, address: &str, key: &str) -> Result<MissExplanation, Failure> {
    let request = AdminRequest::ExplainMiss { key: key.to_owned() };
    let result = MemberConnection::open(context, address, MEMBER_SILENCE_MAX)?.ask(&request)?;
    let theirs = serde_json::from_value(result).map_err(|error| Failure(error.to_string()))?;
    Ok(MissExplanation { node: Some(address.to_owned()), ..theirs })
}
