//! The resources that this process may use, which a container or an affinity mask can limit.

use std::fs;
use std::num::NonZero;
use std::path::Path;
use std::thread;

/// The name of this machine.
pub fn host_name() -> String {
    let name = fs::read_to_string("/proc/sys/kernel/hostname");
    name.as_deref().map_or("localhost", str::trim).to_owned()
}

/// Number of usable cores, at least 1: those of the affinity mask, or fewer if a cgroup limits the
/// CPU time.
pub fn cores() -> usize {
    thread::available_parallelism().map_or(1, NonZero::get)
}

/// Usable memory in bytes: that of the machine, or less if a cgroup limits it.
pub fn memory_bytes() -> u64 {
    memory_limit(&|path| fs::read_to_string(path).ok())
}

/// Implements [`memory_bytes`]. Tests replace the files through `read`.
fn memory_limit(read: &dyn Fn(&Path) -> Option<String>) -> u64 {
    let total = read(Path::new("/proc/meminfo")).and_then(|text| {
        let kibibytes = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
        kibibytes.trim().strip_suffix(" kB")?.trim().parse::<u64>().ok()
    });
    let own_groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let limits = own_groups.lines().flat_map(|line| {
        let mut fields = line.splitn(3, ':').skip(1);
        let (controllers, group) =
            (fields.next().unwrap_or_default(), fields.next().unwrap_or_default());
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            _ => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
        };
        let is_about_memory =
            controllers.is_empty() || controllers.split(',').any(|one| one == "memory");
        let groups = Path::new(group).ancestors().filter(move |_| is_about_memory);
        // A container may see its own group as the root. Each group is also limited by its parents.
        groups.filter_map(move |group| {
            let group = group.strip_prefix("/").unwrap_or(group);
            read(&Path::new(root).join(group).join(file))?.trim().parse::<u64>().ok()
        })
    });
    limits.chain(total.map(|kibibytes| kibibytes << 10)).min().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::{cores, memory_bytes, memory_limit};

    #[test]
    fn the_lowest_memory_limit_applies() {
        let machine = ("/proc/meminfo", "MemTotal:       1000 kB\nMemFree: 1 kB\n");
        let second = ("/proc/self/cgroup", "0::/a/b\n");
        let first = ("/proc/self/cgroup", "5:cpu,memory:/a\n4:pids:/\n");
        let table: [(&[(&str, &str)], u64); 7] = [
            (&[], u64::MAX),
            (&[machine], 1_024_000),
            (&[machine, second, ("/sys/fs/cgroup/a/b/memory.max", "max\n")], 1_024_000),
            (&[machine, second, ("/sys/fs/cgroup/a/b/memory.max", "5000\n")], 5000),
            (&[machine, second, ("/sys/fs/cgroup/a/memory.max", "6000\n")], 6000),
            (&[machine, second, ("/sys/fs/cgroup/memory.max", "7000\n")], 7000),
            (&[machine, first, ("/sys/fs/cgroup/memory/a/memory.limit_in_bytes", "8000\n")], 8000),
        ];
        for (files, expected) in table {
            let read = |path: &Path| {
                let file = files.iter().find(|(name, _)| Path::new(name) == path);
                file.map(|(_, text)| (*text).to_owned())
            };
            assert_eq!(memory_limit(&read), expected, "{files:?}");
        }
    }

    #[test]
    fn the_memory_of_this_machine_is_found() {
        assert!(cores() > 0 && memory_bytes() > 1 << 20);
    }
}
