//! Reads and writes of the flash files in a worker's ring.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::sync::Arc;

use io_uring::opcode;
use io_uring::squeue::{Entry, Flags};
use io_uring::types::Fd;
use ringcache_engine::FlashIo;

use super::request_table::RequestTable;
use crate::driver::FileCompletion;

#[derive(Default)]
pub(in crate::driver) struct FileRing {
    pub(in crate::driver) files: Arc<[File]>,
    in_flight: RequestTable<FlashIo>,
    pub(in crate::driver) completed: VecDeque<FileCompletion>,
}

impl FileRing {
    /// Stores an I/O, and returns its index and its request. The request points to memory that
    /// neither moves nor is accessed until [`FileRing::complete`].
    pub(super) fn start(&mut self, io: FlashIo) -> (u32, Entry) {
        let (index, io) = self.in_flight.insert(io);
        let (file, offset) = (Fd(self.files[io.file()].as_raw_fd()), io.offset());
        let length = io.bytes().len() as u32;
        let entry = match io.is_write() {
            true => opcode::Write::new(file, io.bytes().as_ptr(), length).offset(offset).build(),
            false => {
                opcode::Read::new(file, io.bytes_mut().as_mut_ptr(), length).offset(offset).build()
            }
        };
        // Otherwise the kernel begins the I/O on the worker, where a file system can wait for its
        // disk: ext4 does to update the file's times, or to find a block.
        (index, entry.flags(Flags::ASYNC))
    }

    #[inline(never)]
    pub(super) fn complete(&mut self, index: u32, result: Result<u32, i32>) {
        let result = result.map(|bytes| bytes as usize).map_err(io::Error::from_raw_os_error);
        self.completed.push_back((self.in_flight.take(index), result));
    }
}
