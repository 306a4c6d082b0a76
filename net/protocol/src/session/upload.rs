//! Receives a large value from the client directly into its final memory.
//!
//! The value is removed from the input, so `Session::input` holds the command and then the bytes
//! after the value:
//!
//! ```text
//! received   set key 0 0 1000000\r\n xxxxxxxxx...xxxx \r\n get ...
//! input      set key 0 0 1000000\r\n                 \r\n get ...
//! upload                              xxxxxxxxx...xxxx
//! ```
//!
//! When the value is complete, the command is parsed again. It then finds the value in
//! `CommandContext::uploaded`.

use ringcache_engine::IncomingRecord;
use ringcache_engine::send_buffer::SendBuffer;

use super::dialect::Dialect;
use super::{Session, SessionProgress, spare};
use crate::context::SessionContext;
use crate::context::upload::Upload;
use crate::limits::{
    BYTES_PER_PASSED_COMMAND, INPUT_SLACK_SHARE, INPUT_STEP_BYTES, INPUT_UNIT_BYTES,
    LONG_WRITE_BYTES,
};
use crate::wire::{peek, scan};

impl Session {
    /// Bytes that are still missing from a large value; 0 if the session is not receiving one.
    pub fn upload_missing(&self) -> usize {
        match &self.upload {
            Upload::Receiving(record) => record.missing(),
            _ => 0,
        }
    }

    /// The length of the large value that the session holds; 0 if there is none.
    #[inline]
    pub fn upload_bytes(&self) -> usize {
        match &self.upload {
            Upload::None => 0,
            Upload::Allocated { record, .. } | Upload::Receiving(record) => record.value_bytes(),
            Upload::Lent(bytes) => *bytes,
        }
    }

    /// Lends the record of an incomplete value to the caller, who receives into it and then calls
    /// [`Session::handle_upload`]. Until then, the session accepts no input.
    pub fn lend_upload(&mut self) -> Option<Box<IncomingRecord>> {
        if self.upload_missing() == 0 {
            return None;
        }
        let lent = Upload::Lent(self.upload_bytes());
        match std::mem::replace(&mut self.upload, lent) {
            Upload::Receiving(record) => Some(record),
            _ => unreachable!("only a record held by the session can be incomplete"),
        }
    }

    /// Takes back a lent record and the bytes that were received after its value.
    pub fn handle_upload(
        &mut self,
        record: Box<IncomingRecord>,
        next: &[u8],
        context: &mut SessionContext<'_>,
        output: &mut SendBuffer,
    ) -> SessionProgress {
        self.upload =
            if self.close_reason.is_some() { Upload::None } else { Upload::Receiving(record) };
        self.handle_bytes(next, context, output)
    }

    /// Bytes buffered for unexecuted input and for replies that wait for earlier ones.
    #[inline]
    pub fn buffered_bytes(&self) -> usize {
        self.input.capacity() + self.pending_replies.buffered_bytes()
    }

    /// The bytes that the request in the input buffer is known to lack.
    #[inline]
    pub fn missing_bytes(&self) -> usize {
        if self.input.is_empty() || self.upload.is_pending() {
            0
        } else {
            self.needed.saturating_sub(self.unread_bytes())
        }
    }

    /// Makes the next [`Session::handle_resume`] decide again where the rest of an unfinished
    /// request is received.
    pub fn reconsider_request(&mut self) {
        self.needed = 0;
    }

    /// Frees the unused parts of the input buffer, for a session that may wait for long.
    pub fn compact(&mut self) {
        // Moving the rest of a long line each time would take quadratic time.
        if self.unread_bytes() <= INPUT_STEP_BYTES {
            self.input.drain(..std::mem::take(&mut self.consumed));
        }
        self.input.shrink_to(self.input.len() + self.input.len() / INPUT_SLACK_SHARE);
        self.pending_replies.compact();
    }

    /// Whether the session has begun to answer a list of keys whose end has not arrived. Most
    /// clients read nothing before they have sent it.
    pub fn awaits_line_end(&mut self) -> bool {
        if self.keys.is_none() {
            return false;
        }
        let rest = self.input.get(self.consumed + self.scanned..).unwrap_or_default();
        let end = scan::find(b'\n', rest);
        self.scanned += end.unwrap_or(rest.len());
        end.is_none()
    }

    /// The memory of the pending replies that [`Session::buffered_bytes`] leaves out.
    pub fn pending_state_bytes(&self) -> usize {
        self.pending_replies.state_bytes()
    }

    /// Bytes of buffered input that have not been executed.
    #[inline]
    pub fn unread_bytes(&self) -> usize {
        self.input.len() - self.consumed
    }

    /// Buffers input without executing it. Call [`Session::handle_resume`] later. Not possible
    /// while the session receives a large value.
    pub fn postpone(&mut self, input: &[u8]) -> SessionProgress {
        debug_assert_eq!(self.upload_missing(), 0, "the value would miss these bytes");
        if !self.is_watching() {
            self.buffer_input(input);
        }
        SessionProgress::Hold
    }

    fn speaks_text(&self) -> bool {
        matches!(self.dialect, Dialect::Text(_))
    }

    /// Of the unread bytes and `input`, at least this many belong to long writes. They are only
    /// copied, which costs much less than parsing and executing them.
    #[inline]
    pub fn value_bytes_in(&self, input: &[u8]) -> usize {
        if input.len() < LONG_WRITE_BYTES { 0 } else { self.count_value_bytes(input) }
    }

    #[inline(never)]
    fn count_value_bytes(&self, input: &[u8]) -> usize {
        let unread = self.unread_bytes();
        let mut at = match &self.upload {
            Upload::Receiving(record) => record.missing() + b"\r\n".len(),
            _ if unread == 0 => 0,
            _ if self.needed > unread + 1 => self.needed - unread,
            _ => return 0,
        };
        let mut value_bytes = unread + at.min(input.len());
        let mut passes = 0..input.len() / BYTES_PER_PASSED_COMMAND;
        while let Some(rest @ [_, ..]) = input.get(at..) {
            at += match peek::write(rest) {
                Some(write) if write.bytes >= LONG_WRITE_BYTES => {
                    value_bytes += write.bytes.min(rest.len());
                    write.bytes
                }
                _ if passes.next().is_none() => break,
                Some(write) => write.bytes,
                None => scan::find(b'\n', rest).unwrap_or(rest.len()) + 1,
            };
        }
        value_bytes
    }

    /// The bytes that complete a long write in the input buffer, if it is known to have one.
    pub(super) fn rest_of_long_write(&self) -> Option<usize> {
        let missing = self.needed.checked_sub(self.unread_bytes());
        match self.upload {
            Upload::Receiving(_) if self.speaks_text() => missing.or(Some(b"\r\n".len())),
            Upload::Receiving(_) => Some(0),
            _ => missing.filter(|bytes| *bytes > 1 && self.needed >= LONG_WRITE_BYTES),
        }
    }

    /// Keeps the unprocessed end of received bytes. The start of a large value goes to its record.
    pub(super) fn buffer_rest(&mut self, rest: &[u8]) {
        match std::mem::take(&mut self.upload) {
            Upload::Allocated { mut record, head_bytes } => {
                let (head, value) = rest.split_at(head_bytes);
                self.input = spare::for_head();
                self.input.reserve_exact(head_bytes + b"\r\n".len());
                self.buffer_input(head);
                self.buffer_input(record.fill(value));
                self.upload = Upload::Receiving(record);
            }
            upload => {
                self.upload = upload;
                if self.needed > rest.len().max(LONG_WRITE_BYTES) + 1 {
                    self.input = spare::for_value();
                }
                self.buffer_input(rest);
            }
        }
    }

    /// Moves the first bytes of a large value from the input buffer to its record.
    pub(super) fn begin_upload(&mut self) {
        if !matches!(self.upload, Upload::Allocated { .. }) {
            return;
        }
        let Upload::Allocated { mut record, head_bytes } = std::mem::take(&mut self.upload) else {
            unreachable!("checked above")
        };
        let value_at = self.consumed + head_bytes;
        let rest_bytes = record.fill(&self.input[value_at..]).len();
        self.input.drain(value_at..self.input.len() - rest_bytes);
        self.input.shrink_to_fit();
        self.upload = Upload::Receiving(record);
    }

    /// Buffers input for later. The buffer grows with the bytes received, not with the length that
    /// a client announces.
    pub(super) fn buffer_input(&mut self, input: &[u8]) {
        if input.is_empty() || self.close_reason.is_some() {
            return;
        }
        let length = self.input.len() + input.len();
        let needed = self.needed + self.consumed;
        if length > self.input.capacity() {
            let grown = match needed > length {
                true => length.max(INPUT_STEP_BYTES).saturating_mul(2).min(needed),
                false => (length + length / INPUT_SLACK_SHARE).next_multiple_of(INPUT_UNIT_BYTES),
            };
            self.input.reserve_exact(grown.max(length) - self.input.len());
        }
        self.input.extend_from_slice(input);
    }
}
