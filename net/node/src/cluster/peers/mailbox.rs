//! The messages that wait for one node.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::connection::MessageFrame;

/// Maximum number of queued messages for one node.
const QUEUED_MAX: usize = 64;
/// First pause after a failure; it doubles each time.
pub(super) const PAUSE_MIN: Duration = Duration::from_millis(20);

/// The cluster thread fills it, and one task empties it.
#[derive(Default)]
pub(super) struct Mailbox {
    state: Mutex<MailboxState>,
    changed: Notify,
}

#[derive(Default)]
struct MailboxState {
    frames: VecDeque<MessageFrame>,
    /// The node was a voter when the newest message was added.
    is_voter: bool,
    /// The node has sent a message since the last pause.
    is_alive: bool,
    /// The task has ended.
    is_closed: bool,
}

impl Mailbox {
    fn lock(&self) -> MutexGuard<'_, MailboxState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a message, and drops the oldest one if there are too many. Returns the message if the
    /// task has ended.
    pub fn put(&self, frame: MessageFrame, is_voter: bool) -> Result<(), MessageFrame> {
        let mut state = self.lock();
        if state.is_closed {
            return Err(frame);
        }
        if state.frames.len() >= QUEUED_MAX {
            state.frames.pop_front();
        }
        state.frames.push_back(frame);
        state.is_voter = is_voter;
        drop(state);
        self.changed.notify_one();
        Ok(())
    }

    /// Records that a message from the node has arrived.
    pub fn mark_alive(&self) {
        if !std::mem::replace(&mut self.lock().is_alive, true) {
            self.changed.notify_one();
        }
    }

    pub fn is_closed(&self) -> bool {
        self.lock().is_closed
    }

    /// Removes all messages, so that one system call sends them. If none arrives in time, the
    /// mailbox is closed.
    pub async fn take(&self, time: Duration) -> Option<MessageFrame> {
        let _ = timeout(time, self.until(|state| !state.frames.is_empty())).await;
        let mut state = self.lock();
        let frame = state.frames.drain(..).reduce(|mut all, next| {
            all.bytes.extend(next.bytes);
            MessageFrame { format: all.format.max(next.format), ..all }
        });
        state.is_closed = frame.is_none();
        frame
    }

    /// Waits for `time`, or until a message from the node arrives, but at least for [`PAUSE_MIN`].
    /// Then drops the waiting messages, and returns whether the node has sent one.
    pub async fn pause(&self, time: Duration) -> bool {
        sleep(PAUSE_MIN).await;
        let _ = timeout(time - PAUSE_MIN, self.until(|state| state.is_alive)).await;
        let mut state = self.lock();
        state.frames.clear();
        std::mem::take(&mut state.is_alive)
    }

    /// Waits until the node is a voter. With `or_alive`, a message from it is enough.
    pub async fn until_urgent(&self, or_alive: bool) {
        self.until(|state| state.is_voter || or_alive && state.is_alive).await;
    }

    async fn until(&self, holds: impl Fn(&MailboxState) -> bool) {
        while !holds(&self.lock()) {
            self.changed.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::new_runtime;
    use super::*;

    #[test]
    fn a_message_from_a_node_ends_the_pause_before_connecting_to_it() {
        let mailbox = Mailbox::default();
        new_runtime().expect("there are descriptors").block_on(async {
            for _ in 0..2 {
                let mut pause = std::pin::pin!(mailbox.pause(Duration::from_secs(3600)));
                assert!(timeout(Duration::from_millis(100), &mut pause).await.is_err());
                mailbox.mark_alive();
                assert_eq!(timeout(Duration::from_secs(60), pause).await, Ok(true));
            }
        });
    }

    #[test]
    fn a_full_mailbox_loses_its_oldest_messages() {
        let (mailbox, runtime) =
            (Mailbox::default(), new_runtime().expect("there are descriptors"));
        let frame = |number| MessageFrame { format: 2, bytes: vec![number] };
        for number in 0..QUEUED_MAX as u8 + 3 {
            mailbox.put(frame(number), false).expect("it is open");
        }
        let take = || runtime.block_on(mailbox.take(Duration::ZERO));
        assert_eq!(take().map(|all| all.bytes), Some((3..QUEUED_MAX as u8 + 3).collect()));
        assert_eq!(take(), None);
        assert_eq!(mailbox.put(frame(1), false), Err(frame(1)), "its task has ended");
    }
}
