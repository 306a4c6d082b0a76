//! The C library's allocator.
#![allow(unsafe_code)]

/// Under `ulimit -v`, keeps glibc's arenas to an eighth of the limit. It reserves 64 MiB for each
/// thread that allocates, until no stack fits any more. Call this before any thread starts.
pub fn fit_allocator_to_address_space() {
    #[cfg(target_env = "gnu")]
    if let Ok(arenas) = i32::try_from(super::limit(super::Resource::AddressSpace).soft >> 29) {
        // SAFETY: no pointers.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, arenas.max(1)) };
    }
}

/// Makes the allocator keep freed buffers of up to `bytes`, and twice that much per thread.
///
/// At first, glibc maps every buffer from 128 KiB separately. One that grows and shrinks with each
/// request then costs system calls, and a page fault per 4 KiB. glibc raises that threshold to the
/// largest block that was freed (see `M_MMAP_THRESHOLD` in mallopt(3)). Setting it directly would
/// stop that adaptation, and override the environment.
pub fn keep_freed_buffers(bytes: usize) {
    drop(std::hint::black_box(Vec::<u8>::with_capacity(bytes)));
}

/// Returns the pages of freed buffers to the kernel. By itself, glibc does that only at the end of
/// a heap, so one small block that lives long keeps all free ones below it resident. Cost: a system
/// call for each free block of a page or more, during which its thread cannot allocate.
pub fn release_freed_buffers() {
    #[cfg(target_env = "gnu")]
    // SAFETY: no pointers.
    unsafe {
        libc::malloc_trim(0)
    };
}

/// Stops the growth of the heaps while they have more than a given amount of free memory.
///
/// Small blocks that live long divide that memory into holes. glibc extends a heap for each buffer
/// that fits into none, and later buffers touch all holes in turn, so a process would grow for
/// hours. Such buffers are mapped separately instead. Those that fit into a hole cost no more.
#[derive(Default)]
pub struct HeapLimit {
    is_reached: bool,
}

impl HeapLimit {
    /// Call this regularly. Cost: a walk over all free blocks.
    pub fn update(&mut self, free_bytes_max: usize) {
        #[cfg(target_env = "gnu")]
        {
            // SAFETY: no pointers. `mallinfo2` would need glibc 2.33.
            let free_bytes = unsafe { libc::mallinfo() }.fordblks.cast_unsigned() as usize;
            let is_reached = free_bytes > free_bytes_max;
            if std::mem::replace(&mut self.is_reached, is_reached) != is_reached {
                let mapped_from = if is_reached { 64 << 10 } else { 4 << 20 };
                // SAFETY: no pointers.
                unsafe { libc::mallopt(libc::M_MMAP_THRESHOLD, mapped_from) };
            }
        }
    }
}
