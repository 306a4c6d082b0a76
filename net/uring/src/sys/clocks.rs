//! Clocks and CPU times. They come from libc, so that tools such as libfaketime can replace them.
#![allow(unsafe_code)]

use std::mem::MaybeUninit;
use std::time::Duration;

/// CPU time of the process so far: in user mode and in the kernel. Costs one system call.
pub fn cpu_times() -> (Duration, Duration) {
    let mut usage = MaybeUninit::<libc::rusage>::uninit();
    // SAFETY: the pointer is valid for writes of one rusage; the kernel fills all of it when it
    // returns 0.
    let result = unsafe { libc::getrusage(libc::RUSAGE_SELF, usage.as_mut_ptr()) };
    assert_eq!(result, 0, "getrusage with a valid pointer cannot fail");
    // SAFETY: the call above succeeded, so every field has been written.
    let usage = unsafe { usage.assume_init() };
    (duration(usage.ru_utime), duration(usage.ru_stime))
}

fn duration(time: libc::timeval) -> Duration {
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_usec.unsigned_abs() as u32 * 1000)
}

/// Unix time in milliseconds, accurate to a few milliseconds. Costs no system call.
#[inline]
pub fn unix_millis() -> u64 {
    let time = clock(libc::CLOCK_REALTIME_COARSE);
    time.tv_sec.unsigned_abs() * 1000 + time.tv_nsec.unsigned_abs() / 1_000_000
}

/// Milliseconds of the monotonic clock, accurate to a few milliseconds. Costs no system call.
#[inline]
pub fn monotonic_millis() -> u64 {
    let time = clock(libc::CLOCK_MONOTONIC_COARSE);
    time.tv_sec.unsigned_abs() * 1000 + time.tv_nsec.unsigned_abs() / 1_000_000
}

/// The clock of [`Instant`](std::time::Instant), in a form with cheaper arithmetic.
#[inline]
pub fn monotonic_time() -> Duration {
    exact(libc::CLOCK_MONOTONIC)
}

/// Time since the machine was started, including the time for which it was suspended. Costs no
/// system call.
#[inline]
pub fn boot_time() -> Duration {
    exact(libc::CLOCK_BOOTTIME)
}

/// CPU time of the calling thread so far. Costs one system call.
pub fn thread_cpu_time() -> Duration {
    exact(libc::CLOCK_THREAD_CPUTIME_ID)
}

#[inline]
fn exact(id: libc::clockid_t) -> Duration {
    let time = clock(id);
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs() as u32)
}

#[inline]
fn clock(clock: libc::clockid_t) -> libc::timespec {
    let mut time = MaybeUninit::<libc::timespec>::uninit();
    // SAFETY: the pointer is valid for writes of one timespec; the kernel fills it when it returns
    // 0.
    let result = unsafe { libc::clock_gettime(clock, time.as_mut_ptr()) };
    assert_eq!(result, 0, "every Linux kernel has this clock");
    // SAFETY: the call above succeeded, so both fields have been written.
    unsafe { time.assume_init() }
}
