//! The resources that this process may use, which a container or an affinity mask can limit.

mod cgroup;

use std::fs;
use std::num::NonZero;
use std::path::Path;
use std::thread;

pub use ringcache_uring::sys::host_name;
use ringcache_uring::sys::{self, Resource};

/// Returns the text of a file. Tests replace the files of the kernel through it.
type ReadFile<'r> = &'r dyn Fn(&Path) -> Option<String>;

/// Number of usable cores, at least 1: those of the affinity mask, or fewer if a cgroup limits the
/// CPU time.
pub fn cores() -> usize {
    thread::available_parallelism().map_or(1, NonZero::get)
}

/// Usable memory in bytes: that of the machine, or less if a cgroup or `ulimit` limits it.
pub fn memory_bytes() -> u64 {
    Capacity::of_process().memory_bytes()
}

/// Opens `memory.stat` of the cgroup that limits this process, if that counts sockets (version 2).
pub fn cgroup_statistics() -> Option<fs::File> {
    let (_, group) = cgroup::memory_limit(&|path| fs::read_to_string(path).ok())?;
    group.join("memory.max").exists().then(|| fs::File::open(group.join("memory.stat")).ok())?
}

/// The limits that a node can exceed without an error at its start. `None`: no limit is known.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Capacity {
    machine_bytes: Option<u64>,
    cgroup_bytes: Option<u64>,
    inherited_bytes: Option<u64>,
    /// `ulimit -v` or `ulimit -d`.
    process_bytes: Option<u64>,
    /// The CPU quota, in cores.
    quota: Option<f64>,
}

impl Capacity {
    /// Reads the limits of this process.
    pub fn of_process() -> Self {
        let limits = [Resource::AddressSpace, Resource::Data].map(|it| sys::limit(it).soft);
        Self {
            process_bytes: limits.into_iter().min(),
            ..Self::read(&|path| fs::read_to_string(path).ok())
        }
    }

    fn read(read: ReadFile<'_>) -> Self {
        let machine_bytes = read(Path::new("/proc/meminfo")).and_then(|text| {
            let kibibytes = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
            Some(kibibytes.trim().strip_suffix(" kB")?.trim().parse::<u64>().ok()? << 10)
        });
        Self {
            machine_bytes,
            cgroup_bytes: cgroup::memory_limit(read).map(|(bytes, _)| bytes),
            inherited_bytes: cgroup::inherited_memory_limit(read),
            process_bytes: None,
            quota: cgroup::cpu_quota(read),
        }
    }

    fn memory_bytes(&self) -> u64 {
        self.lowest_limit().0
    }

    /// The lowest memory limit in bytes, and its name.
    fn lowest_limit(&self) -> (u64, &'static str) {
        const CGROUP: &str = "the memory limit of this container or cgroup";
        let limits = [
            (self.machine_bytes, "the memory of this machine"),
            (self.cgroup_bytes, CGROUP),
            (self.inherited_bytes, CGROUP),
            (self.process_bytes, "ulimit -v or -d"),
        ];
        limits
            .into_iter()
            .filter_map(|(bytes, name)| Some((bytes?, name)))
            .min()
            .unwrap_or((u64::MAX, ""))
    }

    /// The usable memory, if it is set aside for this process. A hidden ancestor's limit is not: a
    /// pod without a limit inherits that of all pods together.
    pub fn own_bytes(&self) -> Option<u64> {
        (self.cgroup_bytes? < self.machine_bytes?).then(|| self.memory_bytes())
    }

    /// Returns a warning for each limit that a node would exceed with this `-m`, the bytes that it
    /// needs in all, and this `-t`.
    pub fn warnings(&self, (memory_bytes, needed_bytes): (u64, u64), workers: u16) -> Vec<String> {
        let mut warnings = Vec::new();
        let (limit, owner) = self.lowest_limit();
        if needed_bytes > limit {
            let relation = if memory_bytes > limit { "is above" } else { "is too close to" };
            let [memory, needed, limit] = [memory_bytes, needed_bytes, limit].map(|it| it >> 20);
            let auto = if self.own_bytes().is_some() { ", or use -m auto" } else { "" };
            warnings.push(format!(
                "-m {memory} {relation} {owner}, {limit} MiB: with these flags the node can take \
                 {needed} MiB, so the kernel may swap or kill it; lower -m{auto}"
            ));
        }
        if let Some(quota) = self.quota.filter(|quota| f64::from(workers) > quota.max(1.0)) {
            warnings.push(format!(
                "-t {workers} is above the CPU quota of this container or cgroup, {quota:.2} \
                 cores: under load the kernel pauses all workers; use -t {}, or raise the quota",
                quota.max(1.0).floor()
            ));
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::{Capacity, cores, memory_bytes};

    const VERSION_1: (&str, &str) = ("/proc/self/cgroup", "5:cpu,memory:/a\n4:pids:/\n0::/\n");
    const VERSION_2: (&str, &str) = ("/proc/self/cgroup", "0::/a/b\n");

    fn capacity(files: &[(&str, &str)]) -> Capacity {
        Capacity::read(&|path| {
            let file = files.iter().find(|(name, _)| Path::new(name) == path);
            file.map(|(_, text)| (*text).to_owned())
        })
    }

    #[test]
    fn the_lowest_memory_limit_applies() {
        let machine = ("/proc/meminfo", "MemTotal:       1000 kB\nMemFree: 1 kB\n");
        let own = ("/sys/fs/cgroup/a/b/memory.max", "9000\n");
        let hidden =
            ("/sys/fs/cgroup/memory/memory.stat", "rss 1\nhierarchical_memory_limit 900\n");
        let table: [(&[(&str, &str)], u64); 8] = [
            (&[], u64::MAX),
            (&[machine], 1_024_000),
            (&[machine, VERSION_2, ("/sys/fs/cgroup/a/b/memory.max", "max\n")], 1_024_000),
            (&[machine, VERSION_2, own], 9000),
            (&[machine, VERSION_2, own, ("/sys/fs/cgroup/a/memory.max", "6000\n")], 6000),
            (&[machine, VERSION_2, ("/sys/fs/cgroup/memory.max", "7000\n")], 7000),
            (&[machine, VERSION_1, ("/sys/fs/cgroup/memory/a/memory.limit_in_bytes", "80\n")], 80),
            (&[machine, VERSION_1, hidden], 900),
        ];
        for (files, expected) in table {
            assert_eq!(capacity(files).memory_bytes(), expected, "{files:?}");
        }
    }

    #[test]
    fn only_a_visible_limit_below_the_machine_is_the_nodes_own() {
        let machine = ("/proc/meminfo", "MemTotal: 1000 kB\n");
        for (version, file, expected) in [
            (VERSION_2, ("/sys/fs/cgroup/a/b/memory.high", "9000\n"), Some(9000)),
            (VERSION_2, ("/sys/fs/cgroup/a/b/memory.max", "max\n"), None),
            (
                VERSION_1,
                ("/sys/fs/cgroup/memory/a/memory.limit_in_bytes", "9223372036854771712"),
                None,
            ),
            (
                VERSION_1,
                ("/sys/fs/cgroup/memory/memory.stat", "hierarchical_memory_limit 900"),
                None,
            ),
        ] {
            assert_eq!(capacity(&[machine, version, file]).own_bytes(), expected, "{file:?}");
        }
    }

    #[test]
    fn the_lowest_cpu_quota_applies() {
        let own = ("/sys/fs/cgroup/a/b/cpu.max", "400000 100000\n");
        let period = ("/sys/fs/cgroup/cpu/a/cpu.cfs_period_us", "50000\n");
        let quota = "/sys/fs/cgroup/cpu/a/cpu.cfs_quota_us";
        let table: [(&[(&str, &str)], _); 5] = [
            (&[VERSION_2, ("/sys/fs/cgroup/a/b/cpu.max", "max 100000\n")], None),
            (&[VERSION_2, own], Some(4.0)),
            (&[VERSION_2, own, ("/sys/fs/cgroup/a/cpu.max", "150000 100000\n")], Some(1.5)),
            (&[VERSION_1, period, (quota, "-1\n")], None),
            (&[VERSION_1, period, (quota, "100000\n")], Some(2.0)),
        ];
        for (files, expected) in table {
            assert_eq!(capacity(files).quota, expected, "{files:?}");
        }
    }

    #[test]
    fn a_group_is_found_below_the_root_of_its_mount() {
        let mounts = "30 20 0:25 /docker/c /sys/fs/cgroup/pids ro - cgroup cgroup rw,pids\n\
                      31 20 0:26 /docker/c /cg/both ro master:9 - cgroup cgroup rw,cpu,memory\n";
        let found = capacity(&[
            ("/proc/self/mountinfo", mounts),
            ("/proc/self/cgroup", "5:cpu,memory:/docker/c/inner\n"),
            ("/cg/both/inner/memory.limit_in_bytes", "5000\n"),
            ("/cg/both/cpu.cfs_quota_us", "50000\n"),
            ("/cg/both/cpu.cfs_period_us", "100000\n"),
        ]);
        assert_eq!((found.cgroup_bytes, found.quota), (Some(5000), Some(0.5)));
    }

    #[test]
    fn only_flags_that_do_not_fit_cause_warnings() {
        let machine = Capacity { machine_bytes: Some(4096 << 20), ..Capacity::default() };
        let container = Capacity { cgroup_bytes: Some(154 << 20), quota: Some(0.5), ..machine };
        for (capacity, megabytes, workers, expected) in [
            (Capacity::default(), 1 << 20, 64, ""),
            (machine, 4000, 64, ""),
            (machine, 4097, 1, "-m 4097 is above the memory of this machine, 4096 MiB"),
            (container, 128, 1, ""),
            (container, 154, 1, "-m 154 is too close to the memory limit of this container"),
            (Capacity { cgroup_bytes: Some(76 << 20), ..machine }, 64, 1, "-m 64 is too close"),
            (container, 1024, 1, "-m 1024 is above the memory limit of this container"),
            (container, 64, 2, "-t 2 is above the CPU quota"),
        ] {
            let text =
                capacity.warnings((megabytes << 20, (megabytes + 26) << 20), workers).concat();
            assert!(text.starts_with(expected) && text.is_empty() == expected.is_empty(), "{text}");
        }
    }

    #[test]
    fn the_memory_of_this_machine_is_found() {
        assert!(cores() > 0 && memory_bytes() > 1 << 20);
    }
}
