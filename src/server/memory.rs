//! Determines a node's memory budget: `MEMORY_BYTES_MAX` if it is set, otherwise the cgroup limit,
//! otherwise half of physical memory.

use std::path::Path;

use a3_types::memory::{MEMORY_BYTES_MIN, MEMORY_TO_VALUE_RATIO_MIN, MemoryPlan};
use a3_types::units::format_bytes;

use crate::config::Config;
use crate::http::TFSTATE_BYTES_MAX;

/// The budget to use if the operating system does not report how much memory there is.
const DEFAULT_BUDGET_BYTES: u64 = 2 << 30;

/// Environment variables that make the allocators release freed memory immediately, at some cost in
/// speed. By default, mimalloc holds on to it for a second, and glibc's malloc (used by SQLite)
/// keeps up to 64 MiB per thread.
const LOW_MEMORY_VARIABLES: [(&str, &str); 2] =
    [("MIMALLOC_PURGE_DELAY", "0"), ("MALLOC_MMAP_THRESHOLD_", "2097152")];
/// The allocators are switched to low-memory settings if the budget is less than this multiple of
/// the memory needed to handle the largest allowed value.
const HEADROOM_FACTOR: u64 = 4;

/// Returns the environment variables that still need to be set to keep the allocators within the
/// node's memory budget.
pub(crate) fn missing_allocator_variables(config: &Config) -> Vec<(&'static str, &'static str)> {
    let required = (MEMORY_TO_VALUE_RATIO_MIN * largest_value_bytes(config)) as u64;
    if memory_budget(config) >= HEADROOM_FACTOR * required {
        return Vec::new();
    }

    LOW_MEMORY_VARIABLES.into_iter().filter(|(name, _)| std::env::var_os(name).is_none()).collect()
}

fn memory_budget(config: &Config) -> u64 {
    config.memory_bytes_max.unwrap_or_else(|| budget_per_node(1))
}

/// Returns each node's budget when several nodes share a machine or container.
pub(crate) fn budget_per_node(nodes: usize) -> u64 {
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    (system_budget(&read) / nodes.max(1) as u64).max(MEMORY_BYTES_MIN)
}

/// Divides the budget among the node's components, and warns if it is too small.
pub(super) fn memory_plan(config: &Config) -> MemoryPlan {
    let memory = memory_budget(config);
    let (plan, required_bytes) = divide_budget(config, memory);
    tracing::info!(
        memory = format_bytes(memory),
        connections = plan.connections,
        "configured the memory budget"
    );

    if required_bytes > memory {
        tracing::warn!(
            "MEMORY_BYTES_MAX is {}, but the largest value ({}) and the cache need {}, so the node \
             may exceed its budget. Give it more memory, or lower the value or cache size limits",
            format_bytes(memory),
            format_bytes(largest_value_bytes(config) as u64),
            format_bytes(required_bytes),
        );
    }
    plan
}

/// Divides `memory` among the node's components, and also returns the minimum budget that the
/// settings require. If the cache is larger than its default, the other components get less.
fn divide_budget(config: &Config, memory: u64) -> (MemoryPlan, u64) {
    let to_usize = |bytes| usize::try_from(bytes).unwrap_or(usize::MAX);
    let default_cache = MemoryPlan::from_budget(to_usize(memory)).cache_bytes as u64;
    let cache = config.cache_bytes_max.unwrap_or(default_cache);

    let extra = cache.saturating_sub(default_cache);
    let rest = memory.saturating_sub(extra).max(memory / 4).max(MEMORY_BYTES_MIN);
    let plan =
        MemoryPlan { cache_bytes: to_usize(cache), ..MemoryPlan::from_budget(to_usize(rest)) };
    (plan, (MEMORY_TO_VALUE_RATIO_MIN * largest_value_bytes(config)) as u64 + extra)
}

fn largest_value_bytes(config: &Config) -> usize {
    let by_prefix = config.value_limits.0.values().copied();
    by_prefix.fold(config.value_bytes_max.max(TFSTATE_BYTES_MAX), usize::max)
}

fn system_budget(read: &impl Fn(&Path) -> Option<String>) -> u64 {
    let physical = read(Path::new("/proc/meminfo")).and_then(|text| {
        let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
        total.split_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
    });

    // cgroup v1 reports a huge number if there is no limit.
    let group = cgroup_limit(read).filter(|limit| physical.is_none_or(|total| *limit <= total));
    group.or(physical.map(|total| total / 2)).unwrap_or(DEFAULT_BUDGET_BYTES)
}

/// Returns the lowest memory limit among this process's cgroups and their ancestors.
fn cgroup_limit(read: &impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let cgroups = read(Path::new("/proc/self/cgroup"))?;
    cgroups.lines().filter_map(|line| cgroup_hierarchy_limit(line, read)).min()
}

/// Returns the lowest limit in the hierarchy that one line of `/proc/self/cgroup` describes.
fn cgroup_hierarchy_limit(line: &str, read: &impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
    let (root, files) = match controllers {
        "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"][..]),
        "memory" => ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"][..]),
        _ => return None,
    };

    // Inside a container, the process's cgroup may be mounted at the root instead of at its full
    // path, so skip directories that do not exist.
    let dirs = Path::new(group).ancestors().map(|group| Path::new(root).join(group));
    let paths = dirs.flat_map(|dir| files.iter().map(move |file| dir.join(file)));
    paths.filter_map(|path| read(&path)?.trim().parse::<u64>().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConfigSources, RawConfig, validate};

    #[test]
    fn budget_is_the_lowest_cgroup_limit_or_half_of_physical_memory() {
        let memory = |groups: &str, files: &[(&str, &str)]| {
            let proc = [("/proc/self/cgroup", groups), ("/proc/meminfo", "MemTotal:   8 kB\n")];
            system_budget(&|path| {
                let is_requested = |name| Path::new("/sys/fs/cgroup").join(name) == path;
                let file = proc.iter().chain(files).find(|(name, _)| is_requested(name))?;
                Some(file.1.to_owned())
            })
        };

        let nested =
            [("a/b/memory.max", "max\n"), ("a/memory.max", "700\n"), ("memory.max", "900")];
        assert_eq!(memory("0::/a/b\n", &nested), 700);
        assert_eq!(memory("0::/\n", &nested), 900);

        let cgroup_v1 = "5:cpu:/\n4:memory:/docker/1\n0::/\n";
        let file = "memory/memory.limit_in_bytes";
        assert_eq!(memory(cgroup_v1, &[(file, "6000\n")]), 6000);
        assert_eq!(memory(cgroup_v1, &[(file, "9223372036854771712\n")]), 4096);
        assert_eq!(system_budget(&|_| None), DEFAULT_BUDGET_BYTES);
    }

    #[test]
    fn configured_cache_keeps_its_size_and_leaves_less_for_the_rest() {
        let defaults = validate(&RawConfig::gather(&ConfigSources::default()).unwrap()).unwrap();
        assert_eq!(
            divide_budget(&defaults, 1 << 30),
            (MemoryPlan::from_budget(1 << 30), 256 << 20)
        );
        let cached = Config { cache_bytes_max: Some(544 << 20), ..defaults };
        let plan = MemoryPlan { cache_bytes: 544 << 20, ..MemoryPlan::from_budget(512 << 20) };
        assert_eq!(divide_budget(&cached, 1 << 30), (plan, 768 << 20));
    }
}
