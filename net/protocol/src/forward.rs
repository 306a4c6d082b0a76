//! The interface through which sessions forward commands to other nodes of a cluster.
//!
//! A session forwards a command as the client sent it, and queues a pending reply. The other node
//! executes it with a [`RelayedCommand`](crate::session::relayed::RelayedCommand).

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Slot, SlotSet};

use crate::node_control::SessionId;
use crate::reply::binary::push_miss;
use crate::reply::meta::push_token;
use crate::reply::text::END;
use crate::wire::frame::{BinaryHeader, HEADER_BYTES, REQUEST};

/// The key under which old clients look for the list of nodes.
pub const NODE_LIST_KEY: &[u8] = b"AmazonElastiCache:cluster";
/// Begins a command that only nodes send: remove the key of a refused store. The rest of the
/// command is the key, which may contain any bytes. There is no reply.
pub(crate) const DISCARD: &[u8] = b"discard ";

/// The cluster as a session sees it.
pub struct ClusterContext<'a> {
    /// The slots that this node serves.
    pub served: &'a SlotSet,
    /// Forwards commands for all other slots.
    pub forwarder: &'a mut dyn Forwarder,
    /// The reply to `config get cluster`.
    pub node_list: &'a [u8],
}

/// Passes commands to other nodes.
pub trait Forwarder {
    /// Whether another command may be forwarded in this turn.
    fn has_room(&self) -> bool;

    /// Forwards a command. `Session::store_forwarded` is called exactly once for it, with an error
    /// if no reply arrives in time.
    fn forward(&mut self, command: &ForwardedCommand<'_>);
}

/// A command on its way to another node.
pub struct ForwardedCommand<'c> {
    /// The session that waits for the reply.
    pub session_id: SessionId,
    /// Number of the command within the session.
    pub number: u32,
    /// Which nodes execute it.
    pub target: Target,
    /// Whether it changes nothing, so that it may be executed twice.
    pub is_read: bool,
    /// The parts whose concatenation is the command.
    pub parts: &'c [&'c [u8]],
}

/// The nodes that execute a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The node that serves this slot.
    Slot(Slot),
    /// The primary of every group that owns slots. The command fails if one of them has none.
    AllNodes,
}

/// Why a forwarded command has no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForwardError {
    /// No node serves the key, so nothing was executed.
    NotServed,
    /// The node that serves the key has not replied to a read.
    NoReply,
    /// The node that serves the key may have executed a write, but has not replied.
    InDoubt,
}

impl ForwardError {
    /// The reason for the client, without `SERVER_ERROR`.
    pub fn text(self) -> &'static [u8] {
        match self {
            ForwardError::NotServed => b"no node of the cluster serves this key at the moment",
            ForwardError::NoReply => b"the node that serves this key does not reply",
            ForwardError::InDoubt => {
                b"write in doubt: the node that serves this key has not confirmed it"
            }
        }
    }
}

/// The reply to a forwarded read whose key is absent.
#[cold]
pub fn miss_of(command: &[u8]) -> Vec<u8> {
    let mut output = SendBuffer::default();
    if let Some(header) = BinaryHeader::read(command).filter(|_| command[0] == REQUEST) {
        push_miss(&command[HEADER_BYTES..], header.tag, &mut output);
        return output.bytes;
    }
    let mut tokens = command.trim_ascii_end().split(|it| *it == b' ').filter(|it| !it.is_empty());
    let (verb, key) = (tokens.next().unwrap_or_default(), tokens.next().unwrap_or_default());
    let has_flag = |letter: u8| tokens.clone().any(|flag| flag[0] == letter);
    match verb {
        b"get" | b"gets" => return END.to_vec(),
        b"mg" if has_flag(b'q') => return Vec::new(),
        _ => output.push(b"EN"),
    }
    for flag in tokens.clone().filter(|_| verb == b"mg") {
        match flag[0] {
            b'O' => push_token(flag, &mut output),
            b'k' => {
                push_token(&[b"k", key].concat(), &mut output);
                output.push(if has_flag(b'b') { b" b" } else { b"" });
            }
            _ => {}
        }
    }
    output.push(b"\r\n");
    output.bytes
}

#[cfg(test)]
mod tests {
    use super::miss_of;

    #[test]
    fn a_miss_has_the_form_of_its_command() {
        let text = |command: &str| String::from_utf8(miss_of(command.as_bytes())).unwrap();
        let commands = ["gets k\r\n", "mg k q k\r\n", "mg aw==  k b v O1\r\n", "me k b\r\n"];
        assert_eq!(commands.map(text), ["END\r\n", "", "EN kaw== b O1\r\n", "EN\r\n"]);
        let get_key = [&[0x80, 0x0c, 0, 1, 0, 0, 0, 0, 0, 0, 0, 1][..], &[7; 4], &[0; 8], b"k"];
        let miss = [&[0x81, 0x0c, 0, 1, 0, 0, 0, 1, 0, 0, 0, 1][..], &[7; 4], &[0; 8], b"k"];
        assert_eq!(miss_of(&get_key.concat()), miss.concat());
    }
}
