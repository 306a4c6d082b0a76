//! The per-worker counters of commands that `stats` reports, and their sums.

use ringcache_engine::{Counter, Miss, Status};

/// Defines the counters of a worker's sessions and their sums from one list of names.
macro_rules! command_counters {
    ($($name:ident,)*) => {
        /// Counts the commands of one worker's sessions, named as in memcached.
        #[derive(Debug, Default)]
        #[expect(missing_docs, reason = "docs/reference/stats.md explains memcached's stats names")]
        pub struct CommandCounters {
            $(pub $name: Counter,)*
        }

        /// The sums of several workers' [`CommandCounters`].
        #[derive(Clone, Debug, Default)]
        #[expect(missing_docs, reason = "the names are those of the counters")]
        pub struct CommandSums {
            $(pub $name: u64,)*
        }

        impl CommandSums {
            /// Adds the counters of one worker.
            pub fn add(&mut self, worker: &CommandCounters) {
                $(self.$name = self.$name.wrapping_add(worker.$name.value());)*
            }

            /// The difference from `earlier`.
            pub fn since(&self, earlier: &CommandSums) -> CommandSums {
                CommandSums { $($name: self.$name.wrapping_sub(earlier.$name),)* }
            }
        }
    };
}

command_counters! {
    cmd_get,
    cmd_set,
    cmd_flush,
    cmd_touch,
    cmd_meta,
    get_hits,
    get_misses,
    get_expired,
    get_flushed,
    delete_hits,
    delete_misses,
    incr_hits,
    incr_misses,
    decr_hits,
    decr_misses,
    cas_hits,
    cas_misses,
    cas_badval,
    touch_hits,
    touch_misses,
    store_too_large,
    store_no_memory,
    auth_cmds,
    auth_errors,
    conn_yields,
    writes_refused,
    copy_reads,
    replica_reads,
    peek_hits,
    peek_misses,
}

/// Counting rules that all protocols share.
impl CommandCounters {
    /// Counts a read that found nothing.
    #[inline]
    pub fn count_miss(&self, miss: Miss) {
        self.get_misses.add(1);
        match miss {
            Miss::Absent => {}
            Miss::Expired => self.get_expired.add(1),
            Miss::Flushed => self.get_flushed.add(1),
        }
    }

    /// Counts a touch, with or without a read.
    pub fn count_touch(&self, is_touched: bool) {
        self.cmd_touch.add(1);
        if is_touched {
            self.touch_hits.add(1);
        } else {
            self.touch_misses.add(1);
        }
    }

    /// Counts an arithmetic command. One that created its record is neither a hit nor a miss.
    pub fn count_arithmetic(&self, status: Status, decrement: bool) {
        match (status, decrement) {
            (Status::Stored, false) => self.incr_hits.add(1),
            (Status::Stored, true) => self.decr_hits.add(1),
            (Status::NotFound, false) => self.incr_misses.add(1),
            (Status::NotFound, true) => self.decr_misses.add(1),
            _ => {}
        }
    }

    /// Counts a store with a CAS comparison.
    pub fn count_compare(&self, status: Status) {
        match status {
            Status::Stored | Status::Created => self.cas_hits.add(1),
            Status::Exists => self.cas_badval.add(1),
            Status::NotFound => self.cas_misses.add(1),
            _ => {}
        }
    }

    /// Counts a store that was refused for its size or for lack of memory.
    #[inline]
    pub fn count_refusal(&self, status: Status) {
        match status {
            Status::TooLarge => self.store_too_large.add(1),
            Status::NoMemory => self.store_no_memory.add(1),
            _ => {}
        }
    }
}
