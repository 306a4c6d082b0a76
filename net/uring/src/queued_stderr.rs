//! Writes the log of a process to stderr on a thread of its own, so that a reader that hangs blocks
//! no other thread. Lines that find the queue full are dropped and counted.
//!
//! `tracing-appender` does not fit: it limits lines instead of bytes, and its guard prints, and so
//! blocks, if the queue is full at the exit.

use std::io::{self, Write};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;

const QUEUED_BYTES_MAX: usize = 1 << 20;
/// A pipe does not mix a write of this length with those of other processes.
const ATOMIC_BYTES: usize = 4096;
/// [`flush`] gives up if a write takes longer, or after [`FLUSH_WAITS_MAX`] of them.
const FLUSH_WAIT: Duration = Duration::from_millis(500);
const FLUSH_WAITS_MAX: usize = 600;

static QUEUE: Mutex<Queue> = Mutex::new(Queue::new());
static HAS_LINES: Condvar = Condvar::new();
static HAS_WRITTEN: Condvar = Condvar::new();

/// The lines that wait for the thread.
struct Queue {
    has_thread: bool,
    bytes: Vec<u8>,
    /// Bytes that the thread has taken and not written yet.
    taken: usize,
    dropped: u64,
    /// The dropped lines that the log has mentioned.
    reported: u64,
}

impl Queue {
    const fn new() -> Self {
        Self { has_thread: false, bytes: Vec::new(), taken: 0, dropped: 0, reported: 0 }
    }

    fn push(&mut self, line: &[u8]) {
        // After a drop, nothing overtakes the line that reports it.
        if self.bytes.len() + line.len() > QUEUED_BYTES_MAX || self.dropped > self.reported {
            self.dropped += 1;
        } else {
            self.bytes.extend_from_slice(line);
        }
    }

    fn is_empty(&self) -> bool {
        self.bytes.is_empty() && self.dropped == self.reported
    }

    fn take(&mut self) -> Vec<u8> {
        let mut bytes = std::mem::take(&mut self.bytes);
        let lines = self.dropped - std::mem::replace(&mut self.reported, self.dropped);
        if lines > 0 {
            let note = format!("WARN {lines} lines were dropped: the log was read too slowly\n");
            bytes.extend_from_slice(note.as_bytes());
        }
        self.taken = bytes.len();
        bytes
    }
}

fn lock() -> MutexGuard<'static, Queue> {
    QUEUE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The writer for a log. Each write must have whole lines. Before [`start`], it writes directly.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueuedStderr;

impl Write for QueuedStderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut queue = lock();
        if queue.has_thread {
            queue.push(line);
            HAS_LINES.notify_one();
        } else {
            drop(queue);
            write_all(line);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Starts the thread, unless it runs. It does not survive a fork, and inherits the blocked signals
/// of its caller.
///
/// Errors: no thread can be started.
pub fn start() -> io::Result<()> {
    let mut queue = lock();
    if !queue.has_thread {
        thread::Builder::new().name("log".to_owned()).spawn(write_queued)?;
        queue.has_thread = true;
    }
    Ok(())
}

/// The number of lines that were dropped.
pub fn dropped_lines() -> u64 {
    lock().dropped
}

/// Waits until the queued lines are written, unless their reader hangs. Call it before the exit.
pub fn flush() {
    let mut queue = lock();
    for _ in 0..FLUSH_WAITS_MAX {
        if queue.is_empty() && queue.taken == 0 {
            return;
        }
        let waited = HAS_WRITTEN.wait_timeout(queue, FLUSH_WAIT);
        let (guard, wait) = waited.unwrap_or_else(PoisonError::into_inner);
        if wait.timed_out() {
            return;
        }
        queue = guard;
    }
}

fn write_queued() {
    loop {
        let waited = HAS_LINES.wait_while(lock(), |queue| queue.is_empty());
        let bytes = waited.unwrap_or_else(PoisonError::into_inner).take();
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let most = &rest[..rest.len().min(ATOMIC_BYTES)];
            let end = most.iter().rposition(|byte| *byte == b'\n').map_or(most.len(), |at| at + 1);
            write_all(&rest[..end]);
            rest = &rest[end..];
            lock().taken = rest.len();
            HAS_WRITTEN.notify_all();
        }
    }
}

/// Ignores errors, such as a closed pipe or a full disk. It does not take the lock of
/// [`io::stderr`], which a panic needs.
fn write_all(mut bytes: &[u8]) {
    let stderr = io::stderr();
    while !bytes.is_empty() {
        match rustix::io::write(&stderr, bytes) {
            Ok(written @ 1..) => bytes = &bytes[written..],
            Err(Errno::INTR) => {}
            Err(Errno::AGAIN) => {
                _ = rustix::event::poll(&mut [PollFd::new(&stderr, PollFlags::OUT)], None);
            }
            Ok(0) | Err(_) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_whole_lines_and_says_so_in_their_place() {
        let (mut queue, line) = (Queue::new(), [b"x".repeat(999), b"\n".to_vec()].concat());
        (0..1100).for_each(|_| queue.push(&line));
        queue.push(b"short\n");
        let text = String::from_utf8(queue.take()).expect("text");
        assert_eq!((text.lines().count(), queue.dropped), (1049, 53));
        assert!(text.ends_with("x\nWARN 53 lines were dropped: the log was read too slowly\n"));
        queue.push(b"next\n");
        assert_eq!(queue.take(), b"next\n");
    }
}
