//! Streams that take over a connection: a dump, which is sent in steps, a reply that another thread
//! prepares, or a watch, which has no end.

use ringcache_engine::send_buffer::SendBuffer;

use crate::context::SessionContext;
use crate::dump::{Dump, DumpStep};
use crate::node_control::DelayedReply;
use crate::observe::{PrefixDump, Watch};

/// A reply that owns the connection until it ends. Later commands wait.
pub enum Stream {
    /// A dump of all records.
    Dump(Dump),
    /// A dump of the counters of all key prefixes.
    Prefixes(PrefixDump),
    /// A reply that another thread prepares.
    Delayed(DelayedReply),
    /// Events as they happen, until the client disconnects.
    Watch(Watch),
}

impl Stream {
    /// Runs one step unless the output is full. Returns true when the stream has ended.
    pub fn advance(&mut self, context: &mut SessionContext<'_>, output: &mut SendBuffer) -> bool {
        let dump = match self {
            Stream::Dump(dump) => dump,
            Stream::Prefixes(dump) => {
                return !output.is_full()
                    && dump.advance(&context.shared.observers, &mut output.bytes);
            }
            Stream::Delayed(reply) => {
                let Some(line) = reply.line() else { return false };
                output.push(line.as_bytes());
                output.push(b"\r\n");
                return true;
            }
            Stream::Watch(watch) => {
                if !output.is_full() {
                    watch.send(output);
                }
                return false;
            }
        };
        if !output.is_full()
            && let Some((shard, mut step)) = dump.next_step()
        {
            if shard == context.shard.id() {
                step.run(context.shard, context.now);
                dump.finish_step(step, output);
            } else {
                context.outbox.send_step(shard, context.session_id, step);
            }
        }
        dump.is_done()
    }

    /// Handles the result of a step that another worker has run.
    pub fn handle_step(&mut self, step: Box<DumpStep>, output: &mut SendBuffer) {
        match self {
            Stream::Dump(dump) => dump.finish_step(step, output),
            Stream::Prefixes(_) | Stream::Delayed(_) | Stream::Watch(_) => {
                unreachable!("only a dump of records sends steps to other workers")
            }
        }
    }

    /// Whether this is a watch, which has no end.
    pub fn is_watch(&self) -> bool {
        matches!(self, Stream::Watch(_))
    }

    /// Whether the stream waits for another thread, which resumes the session.
    pub fn is_in_flight(&self) -> bool {
        match self {
            Stream::Dump(dump) => dump.is_in_flight(),
            Stream::Delayed(reply) => reply.line().is_none(),
            Stream::Prefixes(_) | Stream::Watch(_) => false,
        }
    }
}
