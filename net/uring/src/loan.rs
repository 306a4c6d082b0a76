//! Lets other threads use a value while its owner sleeps, so that they need not wake it.
//!
//! ```text
//!          lend                 borrow                 the owner wakes
//! KEPT ----------> OFFERED ----------------> BORROWED -----------------> WANTED
//!  ^ <------------    ^ <--------------------                              |
//!  |   the owner wakes       give back                                     |
//!  +------------------------------------- give back -----------------------+
//! ```
//!
//! The `SAFETY` comments cite these rules by number. `tests/mesh_model.rs` checks this file with
//! loom.
//!
//! 1. Only the owner accesses the value and the pointer to it in the state `KEPT`.
//! 2. Only the one borrower that has left `OFFERED` accesses them, until it gives the value back.
//! 3. [`Lender::lend`] holds the value's exclusive reference, and does not return or unwind before
//!    the state is `KEPT` again.
//! 4. Each change of hands is a release operation that the next holder acquires.
#![allow(unsafe_code)]

use std::ptr::NonNull;

use crate::sync::{Arc, AtomicUsize, CachePadded, Condvar, Mutex, Ordering, SPINS, UnsafeCell};

const KEPT: usize = 0;
const OFFERED: usize = 1;
const BORROWED: usize = 2;
const WANTED: usize = 3;

struct Slot<T, U> {
    state: AtomicUsize,
    value: UnsafeCell<(NonNull<T>, NonNull<U>)>,
    /// Only for an owner that waits for its value.
    waiting: Mutex<()>,
    returned: Condvar,
}

// SAFETY: the slot passes exclusive access to a `T` from thread to thread (1, 2), as a mutex does.
unsafe impl<T: Send, U: Send> Send for Slot<T, U> {}
// SAFETY: as above.
unsafe impl<T: Send, U: Send> Sync for Slot<T, U> {}

/// The owner's end.
pub struct Lender<T, U>(Arc<CachePadded<Slot<T, U>>>);

/// Another thread's end. It must give the value back before it does anything that may take long,
/// because the owner cannot continue without it.
pub struct Borrower<T, U> {
    slot: Arc<CachePadded<Slot<T, U>>>,
    is_holding: bool,
}

impl<T, U> Lender<T, U> {
    /// Creates the end of an owner that has no borrowers yet.
    pub fn new() -> Self {
        Self(Arc::new(CachePadded::new(Slot {
            state: AtomicUsize::new(KEPT),
            value: UnsafeCell::new((NonNull::dangling(), NonNull::dangling())),
            waiting: Mutex::new(()),
            returned: Condvar::new(),
        })))
    }

    /// Creates the end of one more borrower.
    pub fn borrower(&self) -> Borrower<T, U> {
        Borrower { slot: Arc::clone(&self.0), is_holding: false }
    }

    /// Offers `value` to the borrowers while `sleep` runs, together with the `terms` of its use.
    /// Afterwards, waits until a borrower that still holds them has given them back.
    #[inline]
    pub fn lend<R>(&mut self, value: &mut T, terms: &mut U, sleep: impl FnOnce() -> R) -> R {
        struct Reclaim<'s, T, U>(&'s Slot<T, U>);

        impl<T, U> Drop for Reclaim<'_, T, U> {
            fn drop(&mut self) {
                self.0.reclaim();
            }
        }

        // SAFETY: the state is `KEPT` outside of this function (1, 3).
        self.0.value.with_mut(|pointer| unsafe { *pointer = (value.into(), terms.into()) });
        self.0.state.swap(OFFERED, Ordering::Release);
        let _reclaim = Reclaim(&self.0);
        sleep()
    }
}

impl<T, U> Default for Lender<T, U> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T, U> Slot<T, U> {
    #[inline]
    fn change(&self, from: usize, to: usize) -> bool {
        self.state.compare_exchange(from, to, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    #[inline]
    fn reclaim(&self) {
        let next = |state| Some(if state == OFFERED { KEPT } else { WANTED });
        if self.state.try_update(Ordering::Acquire, Ordering::Relaxed, next) != Ok(OFFERED) {
            self.wait_for_return();
        }
    }

    /// A borrower that runs needs only microseconds, so the owner polls before it sleeps.
    #[cold]
    fn wait_for_return(&self) {
        let is_back = || self.state.load(Ordering::Acquire) == KEPT;
        if (0..SPINS).inspect(|_| std::hint::spin_loop()).any(|_| is_back()) {
            return;
        }
        let mut waiting = self.waiting.lock().expect("nothing panics while it holds the lock");
        while !is_back() {
            waiting = self.returned.wait(waiting).expect("nothing panics while it holds the lock");
        }
    }
}

impl<T, U> Borrower<T, U> {
    /// Returns the value if this borrower holds it or can get it. Cost: one atomic exchange for the
    /// first call after [`Borrower::give_back`], and only if the value is offered.
    #[inline]
    pub fn borrow(&mut self) -> Option<(&mut T, &mut U)> {
        self.is_holding = self.is_holding
            || self.slot.state.load(Ordering::Relaxed) == OFFERED
                && self.slot.change(OFFERED, BORROWED);
        // SAFETY: this borrower has left `OFFERED` (2, 4), and the value is alive (3). The
        // reference ends before `give_back`, which needs `self`.
        self.is_holding.then(|| unsafe {
            let (mut value, mut terms) = self.slot.value.with_mut(|pointer| *pointer);
            (value.as_mut(), terms.as_mut())
        })
    }

    /// Whether this borrower holds the value.
    #[inline]
    pub fn is_holding(&self) -> bool {
        self.is_holding
    }

    /// Whether the owner waits for this borrower. Cost: one load.
    #[inline]
    pub fn is_wanted(&self) -> bool {
        self.is_holding && self.slot.state.load(Ordering::Relaxed) == WANTED
    }

    /// Gives the value back, if this borrower holds it.
    pub fn give_back(&mut self) {
        if std::mem::take(&mut self.is_holding) && !self.slot.change(BORROWED, OFFERED) {
            self.slot.state.swap(KEPT, Ordering::Release);
            // An owner that has found the value missing holds the lock until it sleeps.
            drop(self.slot.waiting.lock());
            self.slot.returned.notify_one();
        }
    }
}

impl<T, U> Drop for Borrower<T, U> {
    fn drop(&mut self) {
        self.give_back();
    }
}
