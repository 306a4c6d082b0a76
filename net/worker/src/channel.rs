//! The channels of [`std::sync::mpsc`], compiled once for all types of messages.
//!
//! The standard channels generate about 25 KB of machine code for each type. That was a fifth of
//! this crate (docs/decisions/0035-first-build.md). The channels here box their messages instead,
//! so a send costs an allocation. Client requests do not use them.

use std::any::Any;
use std::marker::PhantomData;
use std::sync::mpsc;
pub use std::sync::mpsc::{RecvError, RecvTimeoutError, SendError, TryRecvError, TrySendError};
use std::time::Duration;

type Boxed = Box<dyn Any + Send>;

/// The sending end of an unbounded channel.
#[derive(Debug)]
pub struct Sender<T>(mpsc::Sender<Boxed>, PhantomData<fn(T)>);

/// The sending end of a bounded channel.
pub struct SyncSender<T>(mpsc::SyncSender<Boxed>, PhantomData<fn(T)>);

/// The receiving end of a channel.
pub struct Receiver<T>(mpsc::Receiver<Boxed>, PhantomData<fn() -> T>);

/// Creates a channel whose senders never wait.
pub fn unbounded<T>() -> (Sender<T>, Receiver<T>) {
    let (sender, receiver) = mpsc::channel();
    (Sender(sender, PhantomData), Receiver(receiver, PhantomData))
}

/// Creates a channel that holds at most `messages`.
pub fn bounded<T>(messages: usize) -> (SyncSender<T>, Receiver<T>) {
    let (sender, receiver) = mpsc::sync_channel(messages);
    (SyncSender(sender, PhantomData), Receiver(receiver, PhantomData))
}

fn unbox<T: 'static>(message: Boxed) -> T {
    *message.downcast().expect("both ends of a channel have the same type")
}

impl<T: Send + 'static> Sender<T> {
    /// Sends a message. Fails if the receiver was dropped.
    pub fn send(&self, message: T) -> Result<(), SendError<T>> {
        self.0.send(Box::new(message)).map_err(|error| SendError(unbox(error.0)))
    }
}

impl<T: Send + 'static> SyncSender<T> {
    /// Waits for space and sends a message. Fails if the receiver was dropped.
    pub fn send(&self, message: T) -> Result<(), SendError<T>> {
        self.0.send(Box::new(message)).map_err(|error| SendError(unbox(error.0)))
    }

    /// Sends a message. Fails if the channel is full or the receiver was dropped.
    pub fn try_send(&self, message: T) -> Result<(), TrySendError<T>> {
        self.0.try_send(Box::new(message)).map_err(|error| match error {
            TrySendError::Full(message) => TrySendError::Full(unbox(message)),
            TrySendError::Disconnected(message) => TrySendError::Disconnected(unbox(message)),
        })
    }
}

impl<T: 'static> Receiver<T> {
    /// Waits for the next message. Fails if there is none and all senders were dropped.
    pub fn recv(&self) -> Result<T, RecvError> {
        self.0.recv().map(unbox)
    }

    /// Waits for the next message for at most `timeout`.
    pub fn recv_timeout(&self, timeout: Duration) -> Result<T, RecvTimeoutError> {
        self.0.recv_timeout(timeout).map(unbox)
    }

    /// Returns the next message if it has arrived.
    pub fn try_recv(&self) -> Result<T, TryRecvError> {
        self.0.try_recv().map(unbox)
    }

    /// Returns a blocking iterator over the messages. It ends when all senders have been dropped.
    pub fn iter(&self) -> impl Iterator<Item = T> {
        self.0.iter().map(unbox)
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone(), PhantomData)
    }
}

impl<T> Clone for SyncSender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone(), PhantomData)
    }
}
