//! `ringbench hits --sizing`: compares the hit ratios that `ringctl memory` estimates for other
//! amounts of memory with those of real runs.

use std::collections::HashMap;

use ringcache_test_support::admin::Admin;
use ringcache_test_support::server::Directory;
use serde_json::{Value, json};

use super::{HitsArgs, server};
use crate::error::BenchError;
use crate::process::pin_thread;
use crate::report;
use crate::trace::Replay;

/// Replays each trace at each memory size, and at the sizes that its node has estimates for.
pub(super) fn run(args: &HitsArgs, replays: &[Replay]) -> Result<(), BenchError> {
    pin_thread(&[args.client_cpu])?;
    let mut rows = Vec::new();
    for replay in replays {
        let mut runs = Runs { args, replay, done: HashMap::new() };
        for &megabytes in &args.memory {
            let (_, sizing) = runs.at(megabytes)?;
            let keys = &sizing["sampled_keys"];
            let mut line = format!("{} -m {megabytes}, {keys} keys, estimated/real:", replay.name);
            for size in sizing["sizes"].as_array().into_iter().flatten() {
                let number = |name| size[name].as_f64().unwrap_or_default();
                let (factor, estimated) = (number("factor"), number("hit_ratio"));
                let (real, _) = runs.at((megabytes as f64 * factor) as u64)?;
                line += &format!("  {factor}x {:.1}/{:.1} %", 100.0 * estimated, 100.0 * real);
                rows.push(json!({
                    "replay": replay.name, "memory_megabytes": megabytes, "factor": factor,
                    "estimated_hit_ratio": estimated, "real_hit_ratio": real,
                }));
            }
            if !args.json {
                report::print(&line)?;
            }
        }
    }
    if args.json { report::print(&format!("{:#}", json!({ "rows": rows }))) } else { Ok(()) }
}

/// The runs of one replay, by their memory in megabytes.
struct Runs<'r> {
    args: &'r HitsArgs,
    replay: &'r Replay,
    done: HashMap<u64, (f64, Value)>,
}

impl Runs<'_> {
    /// The hit ratio that the client saw, and the node's estimates.
    fn at(&mut self, megabytes: u64) -> Result<(f64, Value), BenchError> {
        if let Some(run) = self.done.get(&megabytes) {
            return Ok(run.clone());
        }
        let folder = Directory::try_create()?;
        let socket = folder.path().join("admin");
        let node = self.args.servers.start_with_admin(self.args.threads, megabytes, &socket)?;
        let result = server::replay(&node, self.replay, self.args.speed)?;
        let run = (1.0 - result.miss_ratio(), Admin::new(socket).memory()?["sizing"].take());
        self.done.insert(megabytes, run.clone());
        Ok(run)
    }
}
