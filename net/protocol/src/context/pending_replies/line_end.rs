//! The last line of a text read. An error between its values would desynchronize the client, so the
//! error replaces the `END`.

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Status, WriteRefusal};

use super::PendingReply;
use crate::reply::text::END;
use crate::reply::{TouchSyntax, Verb, refused};

/// The status of a key whose failure must not look like a miss.
pub(super) const REPORTED: Status = Status::Refused(WriteRefusal::InDoubt);

/// Keeps the error of a key until its line ends.
#[derive(Default)]
pub struct LineEnd {
    /// Whether the line that is being parsed has forwarded a lock.
    pub has_lock: bool,
    /// Belongs to the line whose replies are being sent. A thin pointer keeps a session small.
    error: Option<Box<Box<[u8]>>>,
}

impl LineEnd {
    /// Call this for each reply, in order. `texts` are the stored texts of all pending replies.
    #[inline]
    pub(super) fn pass(&mut self, reply: &PendingReply, texts: &[u8], output: &mut SendBuffer) {
        let has_failed = reply.outcome.is_some_and(|it| it.status == REPORTED);
        match reply.template.verb {
            Verb::EndOfKeys => self.push(output),
            Verb::GetAndTouch { .. } | Verb::Expire(TouchSyntax::Text) if has_failed => {
                self.error = Some(Box::new(refused::line(WriteRefusal::InDoubt).into()));
            }
            Verb::Forwarded { .. } if has_failed => {
                self.error = Some(Box::new(texts[reply.text.clone()].into()))
            }
            _ => {}
        }
    }

    pub(super) fn push(&mut self, output: &mut SendBuffer) {
        output.push(self.error.take().as_deref().map_or(END, |line| line));
    }
}
