//! Reads and writes of the flash files without io_uring: a few threads make the system calls.

use std::fs::File;
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::thread;

use ringcache_engine::FlashIo;

use crate::limits::FILE_READ_THREADS;
use crate::sys;
use crate::wakers::Wakers;

/// A completed read or write, and the number of bytes that it has transferred.
pub type FileCompletion = (FlashIo, io::Result<usize>);

/// Executes a read or write on the calling thread.
pub fn execute_file_io(files: &[File], mut io: FlashIo) -> FileCompletion {
    let (file, offset, length) = (&files[io.file()], io.offset(), io.bytes().len());
    let result = match io.is_write() {
        true => file.write_all_at(io.bytes(), offset),
        false => file.read_exact_at(io.bytes_mut(), offset),
    };
    (io, result.map(|()| length))
}

/// The threads of one worker. Writes have their own, so that they delay no read. The engine
/// bounds the queues.
pub(super) struct FileThreads {
    reads: Sender<FlashIo>,
    writes: Sender<FlashIo>,
    pub(super) completed: Receiver<FileCompletion>,
}

impl FileThreads {
    /// Starts the threads, which wake `worker` after each completion and end with this value.
    pub(super) fn start(
        files: &Arc<[File]>,
        wakers: &Arc<Wakers>,
        worker: u16,
    ) -> io::Result<Self> {
        let (done, completed) = mpsc::channel();
        let queue = |threads| {
            let (sender, receiver) = mpsc::channel();
            let receiver = Arc::new(Mutex::new(receiver));
            for _ in 0..threads {
                let (files, wakers) = (Arc::clone(files), Arc::clone(wakers));
                let (receiver, done) = (Arc::clone(&receiver), done.clone());
                let run = move || serve(&files, &receiver, &done, wakers.event(worker));
                thread::Builder::new().name("flash".to_owned()).spawn(run)?;
            }
            io::Result::Ok(sender)
        };
        Ok(Self { reads: queue(FILE_READ_THREADS)?, writes: queue(1)?, completed })
    }

    pub(super) fn push(&self, io: FlashIo) {
        let queue = if io.is_write() { &self.writes } else { &self.reads };
        queue.send(io).expect("the threads run as long as their queues exist");
    }
}

fn serve(
    files: &[File],
    queue: &Mutex<Receiver<FlashIo>>,
    done: &Sender<FileCompletion>,
    event: BorrowedFd<'_>,
) {
    let next = || queue.lock().ok()?.recv().ok();
    while next().is_some_and(|io| done.send(execute_file_io(files, io)).is_ok()) {
        sys::signal_event(event);
    }
}
