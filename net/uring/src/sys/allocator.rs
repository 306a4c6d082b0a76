//! The C library's allocator.

/// Makes the allocator keep freed buffers of up to `bytes`, and twice that much per thread.
///
/// At first, glibc maps every buffer from 128 KiB separately. One that grows and shrinks with each
/// request then costs system calls, and a page fault per 4 KiB. glibc raises that threshold to the
/// largest block that was freed (see `M_MMAP_THRESHOLD` in mallopt(3)). Setting it directly would
/// stop that adaptation, and override the environment.
pub fn keep_freed_buffers(bytes: usize) {
    drop(std::hint::black_box(Vec::<u8>::with_capacity(bytes)));
}
