//! Finds the memory of a node: its setting, the limit of its control group, or half of the machine.

use std::path::Path;

use a3_types::memory::{MEMORY_BYTES_MIN, MEMORY_PER_VALUE, MemoryPlan};
use a3_types::units::show_bytes;

use crate::config::Config;
use crate::http::STATE_BYTES_MAX;

/// The memory of a node on a system that reports none.
const USUAL_BYTES: u64 = 2 << 30;

/// By default, mimalloc keeps freed memory for a second. glibc, which serves SQLite, keeps up to
/// 64 MiB for each thread. These variables make both return it at once, at some cost in speed.
const FRUGAL_ALLOCATORS: [(&str, &str); 2] =
    [("MIMALLOC_PURGE_DELAY", "0"), ("MALLOC_MMAP_THRESHOLD_", "2097152")];
/// A node with this many times the memory that it needs has room for that.
const COMFORTABLE: u64 = 4;

/// Returns the environment variables that this process lacks for its memory.
pub(crate) fn missing_variables(config: &Config) -> Vec<(&'static str, &'static str)> {
    let memory = bytes(config);
    let is_tight = memory < COMFORTABLE * (MEMORY_PER_VALUE * largest_value(config)) as u64;
    FRUGAL_ALLOCATORS
        .into_iter()
        .filter(|(name, _)| is_tight && std::env::var_os(name).is_none())
        .collect()
}

fn bytes(config: &Config) -> u64 {
    config.memory_bytes_max.unwrap_or_else(|| shared_by(1))
}

/// Returns the memory of each of this many nodes that share a machine or a container.
pub(crate) fn shared_by(nodes: usize) -> u64 {
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    (of_system(&read) / nodes.max(1) as u64).max(MEMORY_BYTES_MIN)
}

/// Divides the memory of this node, and reports it if that is too little.
pub(super) fn plan(config: &Config) -> MemoryPlan {
    let memory = bytes(config);
    let (plan, needed) = divide(config, memory);
    tracing::info!(
        memory = show_bytes(memory),
        connections = plan.connections,
        "planned the memory"
    );
    if needed > memory {
        tracing::warn!(
            "MEMORY_BYTES_MAX is {}, but the largest value ({}) and the cache need {}: such a value \
             may exceed it. Give the node more memory, or lower the limits of values or of the cache",
            show_bytes(memory),
            show_bytes(largest_value(config) as u64),
            show_bytes(needed),
        );
    }
    plan
}

/// Returns the plan, and the memory that the settings need. A larger cache than the usual one
/// leaves less for the other parts.
fn divide(config: &Config, memory: u64) -> (MemoryPlan, u64) {
    let narrow = |bytes| usize::try_from(bytes).unwrap_or(usize::MAX);
    let usual_cache = MemoryPlan::of(narrow(memory)).cache_bytes as u64;
    let cache = config.cache_bytes_max.unwrap_or(usual_cache);
    let extra = cache.saturating_sub(usual_cache);
    let rest = memory.saturating_sub(extra).max(memory / 4).max(MEMORY_BYTES_MIN);
    let plan = MemoryPlan { cache_bytes: narrow(cache), ..MemoryPlan::of(narrow(rest)) };
    (plan, (MEMORY_PER_VALUE * largest_value(config)) as u64 + extra)
}

fn largest_value(config: &Config) -> usize {
    let by_prefix = config.value_limits.0.values().copied();
    by_prefix.fold(config.value_bytes_max.max(STATE_BYTES_MAX), usize::max)
}

fn of_system(read: &impl Fn(&Path) -> Option<String>) -> u64 {
    let machine = read(Path::new("/proc/meminfo")).and_then(|text| {
        let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
        total.split_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
    });
    // Version 1 shows a huge number for a group without a limit.
    let group = of_control_group(read).filter(|limit| machine.is_none_or(|all| *limit <= all));
    group.or(machine.map(|all| all / 2)).unwrap_or(USUAL_BYTES)
}

/// Returns the lowest limit of this process's group and of its parents. A container may have its
/// own group at the root of the tree, so folders that do not exist are skipped.
fn of_control_group(read: &impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let lowest = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        let (root, files) = match controllers {
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"][..]),
            "memory" => ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"][..]),
            _ => return None,
        };
        let folders = Path::new(group).ancestors().map(|group| Path::new(root).join(group));
        let paths = folders.flat_map(|folder| files.iter().map(move |file| folder.join(file)));
        paths.filter_map(|path| read(&path)?.trim().parse::<u64>().ok()).min()
    };
    read(Path::new("/proc/self/cgroup"))?.lines().filter_map(lowest).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConfigSources, RawConfig, validate};

    #[test]
    fn memory_is_the_lowest_limit_of_the_groups_or_half_of_the_machine() {
        let memory = |groups: &str, files: &[(&str, &str)]| {
            let proc = [("/proc/self/cgroup", groups), ("/proc/meminfo", "MemTotal:   8 kB\n")];
            of_system(&|path| {
                let is_it = |name| Path::new("/sys/fs/cgroup").join(name) == path;
                let file = proc.iter().chain(files).find(|(name, _)| is_it(name))?;
                Some(file.1.to_owned())
            })
        };
        let nested =
            [("a/b/memory.max", "max\n"), ("a/memory.max", "700\n"), ("memory.max", "900")];
        assert_eq!(memory("0::/a/b\n", &nested), 700);
        assert_eq!(memory("0::/\n", &nested), 900);
        let (old, file) = ("5:cpu:/\n4:memory:/docker/1\n0::/\n", "memory/memory.limit_in_bytes");
        assert_eq!(memory(old, &[(file, "6000\n")]), 6000);
        assert_eq!(memory(old, &[(file, "9223372036854771712\n")]), 4096);
        assert_eq!(of_system(&|_| None), USUAL_BYTES);
    }

    #[test]
    fn stated_cache_keeps_its_size_and_leaves_less_for_the_rest() {
        let usual = validate(&RawConfig::gather(&ConfigSources::default()).unwrap()).unwrap();
        assert_eq!(divide(&usual, 1 << 30), (MemoryPlan::of(1 << 30), 256 << 20));
        let cached = Config { cache_bytes_max: Some(544 << 20), ..usual };
        let plan = MemoryPlan { cache_bytes: 544 << 20, ..MemoryPlan::of(512 << 20) };
        assert_eq!(divide(&cached, 1 << 30), (plan, 768 << 20));
    }
}
