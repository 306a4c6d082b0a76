//! The queue lengths and buffer sizes of a worker's driver.

/// Length of the submission queue: the maximum number of requests per system call. Under epoll,
/// the maximum number of events per call.
pub const SUBMISSIONS_MAX: u32 = 512;

/// Length of the completion queue. The kernel buffers completions that do not fit.
pub const COMPLETIONS_MAX: u32 = 4096;

/// Number of receive buffers if the kernel consumes them incrementally. They are used in turn, so
/// more would not stay in the processor's cache.
pub const RECEIVE_BUFFERS: u16 = 8;

/// Size of such a buffer. A value that crosses its end takes another receive, and is copied twice.
pub const SHARED_BUFFER_BYTES: usize = 64 * 1024;

/// Number of receive buffers if each receive uses a whole one.
pub const RECEIVE_BUFFERS_WHOLE: u16 = 256;

/// Number of receive buffers of [`RECEIVE_BUFFER_BYTES`] whose memory a worker may always use.
pub const RECEIVE_BUFFERS_MIN: u16 = 16;

/// Maximum number of `iovec`s in one send; `UIO_MAXIOV` of the kernel is 1024.
pub const SEND_PIECES_MAX: usize = 64;

/// Lists of `iovec`s that a ring keeps for its next sends, and for its next receives.
pub const SPARE_GATHER_LISTS_MAX: usize = 64;

/// Buffers that one multishot receive fills per submission under epoll.
pub const MULTISHOT_READS_MAX: usize = 16;

/// Sizes of zero-copy sends. Below the minimum, copying is cheaper than pinning the pages. The
/// maximum exists because pinned pages count towards the limit for locked memory, which is usually
/// 8 MiB.
pub const ZERO_COPY_BYTES: std::ops::RangeInclusive<usize> = 16 << 10..=2 << 20;

/// Zero-copy sends of a connection that may wait for their acknowledgement. More are copied.
pub const ZERO_COPY_SENDS_MAX: usize = 4;

/// Size of a receive buffer if each receive uses a whole one.
pub const RECEIVE_BUFFER_BYTES: usize = 16 * 1024;

/// Maximum bytes received at once for the next command of a client that stores large values, so
/// that most of the value bypasses the shared buffers.
pub const UPLOAD_HEAD_BYTES: u32 = 2048;

/// Maximum bytes of a large value that the kernel copies at once, while other clients wait.
pub const UPLOAD_STEP_BYTES: usize = 256 * 1024;

/// Longest datagram that is sent, including its header, as in memcached.
pub const UDP_DATAGRAM_BYTES_MAX: usize = 1400;

/// Size of a receive buffer for datagrams: the longest datagram and its source address.
pub const UDP_BUFFER_BYTES: usize = 68 * 1024;

/// Receive buffers for datagrams of one worker.
pub const UDP_BUFFERS: u16 = 16;

/// Capacity in bytes that an output buffer keeps between uses.
pub const OUTPUT_BYTES_KEPT: usize = 16 * 1024 + 256;

const _: () = assert!(UDP_BUFFERS.is_power_of_two() && UDP_BUFFER_BYTES > 64 * 1024 + 64);
const _: () =
    assert!(COMPLETIONS_MAX >= 4 * SUBMISSIONS_MAX, "multishot requests complete more than once");
const _: () = assert!(RECEIVE_BUFFERS.is_power_of_two() && RECEIVE_BUFFERS_WHOLE.is_power_of_two());

/// Threads of each worker that read from flash if it has no io_uring.
pub const FILE_READ_THREADS: usize = 8;
