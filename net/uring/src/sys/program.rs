//! The pages of this program's file.
#![allow(unsafe_code)]

use std::fs;
use std::ops::Range;

use rustix::mm::{Advice, madvise};

/// Unmaps the program's code and constants, most of which only the start has needed. They stay in
/// the page cache, from which the parts in use return without I/O.
pub fn release_start_pages() {
    let (Ok(program), Ok(mappings)) =
        (std::env::current_exe(), fs::read_to_string("/proc/self/smaps"))
    else {
        return;
    };
    for range in unchanged_code(&mappings, &program.to_string_lossy()) {
        let start = std::ptr::without_provenance_mut(range.start);
        // SAFETY: the pages are read-only and equal to the file, so they return with the same
        // contents. Locked pages (`-k`) are refused.
        let _ = unsafe { madvise(start, range.len(), Advice::LinuxDontNeed) };
    }
}

/// The code and the first segment of `program` in the text of `smaps`, unless they have private
/// pages, such as those with a debugger's breakpoints.
fn unchanged_code(mappings: &str, program: &str) -> Vec<Range<usize>> {
    let (mut ranges, mut candidate) = (Vec::new(), None);
    for line in mappings.lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            [range, "r-xp", ..] | [range, "r--p", "00000000", ..] if line.ends_with(program) => {
                let address = |text| usize::from_str_radix(text, 16).ok();
                candidate =
                    range.split_once('-').and_then(|it| Some(address(it.0)?..address(it.1)?));
            }
            ["Anonymous:", size, _] => ranges.extend(candidate.take().filter(|_| size == "0")),
            _ => {}
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    #[test]
    fn relocated_and_patched_pages_stay() {
        let mappings = [
            "1-2 r--p 00000000 0:0 1 /a\nAnonymous: 0 kB",
            "2-3 r-xp 00001000 0:0 1 /a\nAnonymous: 0 kB",
            "3-4 r-xp 00002000 0:0 1 /a\nAnonymous: 4 kB",
            "4-5 r--p 00003000 0:0 1 /a\nAnonymous: 0 kB",
            "5-6 r-xp 00000000 0:0 2 /b\nAnonymous: 0 kB",
        ];
        assert_eq!(super::unchanged_code(&mappings.join("\n"), "/a"), [1..2, 2..3]);
    }
}
