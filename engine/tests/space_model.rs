//! A loom model of a worker that takes a page of a memory file while the allocator frees unused
//! blocks. It runs the shipped `unused_pages.rs`; the file is one flag.
#![allow(dead_code)]

#[path = "../src/free_space.rs"]
mod free_space;
#[path = "../src/memory/unused_pages.rs"]
mod unused_pages;

use loom::sync::atomic::{AtomicBool, Ordering::Relaxed};
use loom::sync::{Arc, Mutex};

#[test]
fn a_page_that_is_taken_without_the_allocator_keeps_its_blocks() {
    loom::model(|| {
        let mut unused = unused_pages::UnusedPages::default();
        unused.add_spare(1..4);
        let file = Arc::new((Mutex::new(unused), AtomicBool::new(true)));
        let own = Arc::clone(&file);
        let allocator = loom::thread::spawn(move || {
            for hole in std::iter::from_fn(|| own.0.lock().unwrap().next_surplus(0)) {
                own.1.fetch_and(!hole.contains(&2), Relaxed);
            }
        });
        let is_taken = file.0.lock().unwrap().try_take(&(2..3));
        allocator.join().unwrap();
        assert_eq!(is_taken, file.1.load(Relaxed));
    });
}
