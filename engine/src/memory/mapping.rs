//! The address space of an arena. The `SAFETY` comments cite the clauses of the parent module.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use memmap2::{Advice, MmapRaw};

use super::{HUGE_PAGE_BYTES, checked};

/// A mapping whose first part is writable. The rest reads as zeros, and counts neither towards
/// `ulimit -d` nor towards the memory that the kernel commits with `vm.overcommit_memory=2`.
pub(super) struct Mapping {
    pub(super) start: *mut u8,
    len: usize,
    writable: AtomicUsize,
    /// `None` for a reservation, which memmap2 cannot create.
    pub(super) whole: Option<MmapRaw>,
}

impl From<MmapRaw> for Mapping {
    fn from(map: MmapRaw) -> Self {
        let (start, len) = (map.as_mut_ptr(), map.len());
        Self { start, len, writable: AtomicUsize::new(len), whole: Some(map) }
    }
}

impl Mapping {
    /// Reserves `len` bytes. They are readable, because a corrupted length can point anywhere.
    pub(super) fn reserve(len: usize) -> io::Result<Self> {
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        // SAFETY: the kernel chooses the address, so no other mapping is replaced.
        let start = unsafe { libc::mmap(std::ptr::null_mut(), len, libc::PROT_READ, flags, -1, 0) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(Self { start: start.cast(), len, writable: AtomicUsize::new(0), whole: None })
    }

    /// Makes the first `bytes` writable, and the rest of their last huge page. Returns false if the
    /// kernel refuses.
    pub(super) fn extend(&self, bytes: usize) -> bool {
        let (from, base) = (self.writable.load(Ordering::Acquire), self.start.addr());
        if bytes <= from {
            return true;
        }
        let to = ((base + bytes).next_multiple_of(HUGE_PAGE_BYTES as usize) - base).min(self.len);
        let rights = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: the range is inside the mapping (1), and it only gains a right.
        if unsafe { libc::mprotect(self.start.add(from).cast(), to - from, rights) } != 0 {
            return false;
        }
        self.writable.fetch_max(to, Ordering::Release);
        true
    }

    /// Gives advice that the kernel may ignore. Returns whether it knows the advice.
    pub(super) fn advise(&self, advice: Advice, offset: usize, bytes: usize) -> bool {
        assert!(offset + bytes <= self.len, "clause 1: the range is outside the mapping");
        // SAFETY: checked above (1). No `Advice` changes the contents.
        unsafe { libc::madvise(self.start.add(offset).cast(), bytes, advice as i32) == 0 }
    }

    /// Causes the page fault of a write at an aligned offset, at which another thread may write.
    pub(super) fn fault_in(&self, offset: usize) {
        assert!(offset + 4 <= self.len, "clause 1: the range is outside the mapping");
        let operation = libc::FUTEX_WAKE_OP | libc::FUTEX_PRIVATE_FLAG;
        let (unused, or_zero) = (0_u32, libc::FUTEX_OP(libc::FUTEX_OP_OR, 0, 0, 0));
        // SAFETY: checked above (1). The kernel's atomic `|= 0` leaves the contents as they are.
        unsafe {
            let word = self.start.add(offset);
            libc::syscall(libc::SYS_futex, &raw const unused, operation, 0, 0, word, or_zero)
        };
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        if self.whole.is_none() {
            // SAFETY: `reserve` has mapped this range, and nothing borrows it any more.
            unsafe { libc::munmap(self.start.cast(), self.len) };
        }
    }
}

/// The lower of `ulimit -v` and `ulimit -d`, in bytes.
pub(crate) fn address_space_max() -> u64 {
    let limit = |resource| {
        let mut limit = libc::rlimit { rlim_cur: libc::RLIM_INFINITY, rlim_max: 0 };
        // SAFETY: the pointer is valid for a write.
        unsafe { libc::getrlimit(resource, &raw mut limit) };
        limit.rlim_cur
    };
    limit(libc::RLIMIT_AS).min(limit(libc::RLIMIT_DATA))
}

/// Returns pages of an anonymous mapping to the kernel, including pages locked by `mlockall`
/// (`-k`).
///
/// # Safety
/// The range is inside the mapping (1), and its bytes may become zeros (5).
pub(super) unsafe fn release_pages(map: *mut u8, range: Range<u64>) {
    if range.is_empty() {
        return;
    }
    let (start, bytes) = (range.start as usize, (range.end - range.start) as usize);
    // SAFETY: the caller guarantees clauses 1 and 5.
    // Before Linux 5.18, locked pages must be unlocked first.
    let result = unsafe {
        let pages = map.add(start).cast();
        if libc::madvise(pages, bytes, libc::MADV_DONTNEED) == 0
            || libc::madvise(pages, bytes, libc::MADV_DONTNEED_LOCKED) == 0
        {
            return;
        }
        libc::munlock(pages, bytes);
        let result = libc::madvise(pages, bytes, libc::MADV_DONTNEED);
        libc::mlock2(pages, bytes, libc::MLOCK_ONFAULT);
        result
    };
    checked(result).expect("the kernel accepts pages of a private anonymous mapping");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_allocates_a_page_and_changes_no_byte() {
        let map = Mapping::reserve(4 << 20).unwrap();
        assert!(map.extend(4 << 20));
        let is_resident = || {
            let mut state = 0_u8;
            // SAFETY: one page of the mapping needs one byte.
            assert_eq!(unsafe { libc::mincore(map.start.cast(), 1, &raw mut state) }, 0);
            state & 1 == 1
        };
        assert!(!is_resident());
        map.fault_in(0);
        assert!(is_resident());
        // SAFETY: no other thread has the mapping.
        unsafe { map.start.write(7) };
        map.fault_in(0);
        // SAFETY: as above.
        assert_eq!(unsafe { map.start.read() }, 7);
    }
}
