//! The limits of the control groups of this process, in both versions of the interface. Each group
//! is also limited by its ancestors.

use std::path::{Path, PathBuf};

use super::ReadFile;

/// The lowest memory limit of a visible group in bytes, and that group. Above `memory.high`, the
/// kernel nearly stops the process.
pub(super) fn memory_limit(read: ReadFile<'_>) -> Option<(u64, PathBuf)> {
    let limits = directories("memory", read).into_iter().filter_map(|group| {
        let number = |name| read(&group.join(name))?.trim().parse::<u64>().ok();
        let names = ["memory.max", "memory.high", "memory.limit_in_bytes"];
        Some((names.into_iter().filter_map(number).min()?, group))
    });
    limits.min()
}

/// The limit of the ancestors that a container cannot see, which only version 1 reports.
pub(super) fn inherited_memory_limit(read: ReadFile<'_>) -> Option<u64> {
    let limits = directories("memory", read).into_iter().filter_map(|group| {
        let text = read(&group.join("memory.stat"))?;
        text.lines().find_map(|it| it.strip_prefix("hierarchical_memory_limit "))?.parse().ok()
    });
    limits.min()
}

/// The lowest CPU quota, in cores.
pub(super) fn cpu_quota(read: ReadFile<'_>) -> Option<f64> {
    let quotas = directories("cpu", read).into_iter().filter_map(|group| {
        let file = |name| read(&group.join(name));
        let text = file("cpu.max")
            .or_else(|| Some(file("cpu.cfs_quota_us")? + " " + &file("cpu.cfs_period_us")?))?;
        // Without a quota, the first word is "max" or "-1".
        let mut numbers = text.split_whitespace().map(|word| word.parse::<u64>().ok());
        Some(numbers.next()?? as f64 / numbers.next()?? as f64)
    });
    quotas.min_by(f64::total_cmp)
}

/// The directories of the process's group of `controller`, and of its visible ancestors.
fn directories(controller: &str, read: ReadFile<'_>) -> Vec<PathBuf> {
    let own_groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let mounts = read(Path::new("/proc/self/mountinfo")).unwrap_or_default();
    let mut directories = Vec::new();
    for line in own_groups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(group)) = (fields.next(), fields.next()) else { continue };
        // Version 2 has one hierarchy, whose line names no controller.
        let hierarchy = match controllers {
            "" => "",
            _ if lists(controllers, controller) => controller,
            _ => continue,
        };
        let usual =
            || (Path::new("/sys/fs/cgroup").join(hierarchy), group.trim_start_matches('/').into());
        let mounted = mounts.lines().rev().find_map(|mount| locate(mount, hierarchy, group));
        let (mount_point, relative) = mounted.unwrap_or_else(usual);
        directories.extend(relative.ancestors().map(|group| mount_point.join(group)));
    }
    directories
}

/// If `mount`, a line of `mountinfo`, contains `group` of `hierarchy`: returns the mount point and
/// the group's path in it. A container's mount starts at its own group.
fn locate(mount: &str, hierarchy: &str, group: &str) -> Option<(PathBuf, PathBuf)> {
    let (paths, file_system) = mount.split_once(" - ")?;
    let mut file_system = file_system.split(' ');
    let is_hierarchy = match (file_system.next()?, hierarchy) {
        ("cgroup2", "") => true,
        ("cgroup", controller) => lists(file_system.nth(1)?, controller),
        _ => false,
    };
    let mut paths = paths.split(' ').skip(3);
    let (root, mount_point) = (paths.next()?, paths.next()?);
    let relative = Path::new(group).strip_prefix(root).ok().filter(|_| is_hierarchy)?;
    Some((mount_point.into(), relative.into()))
}

fn lists(names: &str, name: &str) -> bool {
    names.split(',').any(|one| one == name)
}
