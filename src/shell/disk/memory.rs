//! Finds how much memory this process may use, and how much of that is free: the machine's, capped by the process's
//! cgroups. Every ancestor cgroup may have a limit, not only the innermost.

use std::fs;
use std::path::{Path, PathBuf};

/// Names of a cgroup's memory files and fields, which differ between cgroup v1 and v2.
struct Names {
    limits: &'static [&'static str],
    used: &'static str,
    /// Name of the field in `memory.stat` that counts reclaimable page cache. That memory counts as available, because
    /// the kernel frees it before it enforces the cgroup's limit.
    cached: &'static str,
}

const VERSION_1: Names = Names {
    limits: &["memory.limit_in_bytes"],
    used: "memory.usage_in_bytes",
    cached: "total_inactive_file ",
};
const VERSION_2: Names = Names {
    limits: &["memory.max", "memory.high"],
    used: "memory.current",
    cached: "inactive_file ",
};

pub fn free_bytes() -> u64 {
    let read = |path: &Path| fs::read_to_string(path).ok();
    let of = |path: &str| read(Path::new(path)).unwrap_or_default();
    // An unknown amount counts as none, which only turns off the optimizations that need free memory.
    let machine = available(&of("/proc/meminfo")).unwrap_or(0);
    let groups = groups(&of("/proc/self/cgroup"), &of("/proc/self/mountinfo"));
    groups.iter().filter_map(|(names, group)| left(names, group, &read)).fold(machine, u64::min)
}

/// The lowest limit of the process's cgroups, or the machine's memory. `u64::MAX` if neither is known.
pub(crate) fn limit_bytes() -> u64 {
    let read = |path: &Path| fs::read_to_string(path).ok();
    let of = |path: &str| read(Path::new(path)).unwrap_or_default();
    let machine = field(&of("/proc/meminfo"), "MemTotal:").unwrap_or(u64::MAX);
    let groups = groups(&of("/proc/self/cgroup"), &of("/proc/self/mountinfo"));
    groups.iter().filter_map(|(names, group)| limit(names, group, &read)).fold(machine, u64::min)
}

fn available(meminfo: &str) -> Option<u64> {
    field(meminfo, "MemAvailable:")
}

fn field(meminfo: &str, name: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib << 10)
}

/// Lists the cgroups that can limit this process's memory: its own, then each visible ancestor. Each element holds the
/// names of the memory files (which differ between cgroup v1 and v2) and the cgroup's directory. The arguments are the
/// texts of `/proc/self/cgroup` and `/proc/self/mountinfo`.
fn groups(cgroup: &str, mountinfo: &str) -> Vec<(&'static Names, PathBuf)> {
    let mut found = Vec::new();
    for line in cgroup.lines() {
        // `hierarchy:controllers:path`
        let mut parts = line.splitn(3, ':');
        let (Some(_), Some(controllers), Some(path)) = (parts.next(), parts.next(), parts.next())
        else {
            continue;
        };
        // The line of cgroup v2 names no controllers.
        let names = match controllers {
            "" => &VERSION_2,
            _ if controllers.split(',').any(|controller| controller == "memory") => &VERSION_1,
            _ => continue,
        };
        let Some((root, mounted)) = mount(mountinfo, controllers.is_empty()) else { continue };
        // A container may have its own cgroup mounted as the root, while `/proc` still shows the host's path.
        let inner = Path::new(path).strip_prefix(root).unwrap_or(Path::new(""));
        // A path with `..` lies outside the cgroup namespace. Then only the mounted cgroup is visible.
        let is_inside = !inner.components().any(|part| part.as_os_str() == "..");
        let own = match is_inside && inner != Path::new("") {
            true => mounted.join(inner),
            false => mounted.clone(),
        };
        let outwards = own.ancestors().take_while(|group| group.starts_with(&mounted));
        found.extend(outwards.map(|group| (names, group.to_owned())));
    }
    found
}

/// Finds the mount of the memory cgroup hierarchy in the text of `/proc/self/mountinfo`. Returns the path of the cgroup
/// that is mounted, and the mount point.
fn mount(mountinfo: &str, is_version_2: bool) -> Option<(&str, PathBuf)> {
    mountinfo.lines().find_map(|line| {
        // `36 35 98:0 /root /mounted/at options… - type source more,options`
        let (place, kind) = line.split_once(" - ")?;
        let mut place = place.split(' ').skip(3);
        let (root, mounted) = (place.next()?, place.next()?);
        let mut kind = kind.split(' ');
        let fits = match kind.next()? {
            "cgroup2" => is_version_2,
            "cgroup" => !is_version_2 && kind.nth(1)?.split(',').any(|option| option == "memory"),
            _ => false,
        };
        fits.then(|| (root, PathBuf::from(mounted)))
    })
}

fn limit(names: &Names, group: &Path, read: &dyn Fn(&Path) -> Option<String>) -> Option<u64> {
    // `max` does not parse as a number, and so counts as no limit.
    names.limits.iter().filter_map(|name| read(&group.join(name))?.trim().parse().ok()).min()
}

/// Bytes that a cgroup can still allocate, or `None` if it has no limit.
fn left(names: &Names, group: &Path, read: &dyn Fn(&Path) -> Option<String>) -> Option<u64> {
    let number = |name: &str| read(&group.join(name))?.trim().parse::<u64>().ok();
    let limit = limit(names, group, read)?;
    let stat = read(&group.join("memory.stat")).unwrap_or_default();
    let cached = stat.lines().find_map(|line| line.strip_prefix(names.cached)?.parse().ok());
    let used = number(names.used)?.saturating_sub(cached.unwrap_or(0));
    Some(limit.saturating_sub(used))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashMap;

    const MOUNTS_2: &str = "25 30 0:23 / /sys rw,nosuid shared:7 - sysfs sysfs rw\n\
         34 25 0:29 / /sys/fs/cgroup rw,nosuid shared:9 - cgroup2 cgroup2 rw,nsdelegate\n";
    const MOUNTS_1: &str = "40 32 0:35 /docker/c1 /sys/fs/cgroup/cpu ro - cgroup cgroup rw,cpu\n\
         41 32 0:36 /docker/c1 /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n";

    fn shown(cgroup: &str, mountinfo: &str) -> Vec<String> {
        let groups = groups(cgroup, mountinfo);
        groups.iter().map(|(_, group)| group.display().to_string()).collect()
    }

    #[test]
    fn available_memory_is_parsed_from_meminfo() {
        let text = "MemTotal:  24 kB\nMemFree:  1 kB\nMemAvailable:   123 kB\nBuffers: 2 kB\n";
        assert_eq!(available(text), Some(123 << 10));
        assert_eq!(available("MemTotal: 24 kB\n"), None);
        assert!(free_bytes() > 0, "of this machine");
    }

    #[test]
    fn finds_the_cgroup_of_the_process_and_its_ancestors() {
        assert_eq!(
            shown("0::/system.slice/ringd.service\n", MOUNTS_2),
            [
                "/sys/fs/cgroup/system.slice/ringd.service",
                "/sys/fs/cgroup/system.slice",
                "/sys/fs/cgroup"
            ]
        );
        // In a container with its own cgroup namespace, and in one that was entered from outside.
        for path in ["/", "/../other"] {
            assert_eq!(shown(&format!("0::{path}\n"), MOUNTS_2), ["/sys/fs/cgroup"], "{path}");
        }
        // In a cgroup v1 container, which sees its path on the host.
        let cgroup = "3:cpu:/docker/c1\n2:memory:/docker/c1/inner\n1:name=systemd:/docker/c1\n";
        assert_eq!(
            shown(cgroup, MOUNTS_1),
            ["/sys/fs/cgroup/memory/inner", "/sys/fs/cgroup/memory"]
        );
        assert!(shown("0::/\n", "").is_empty());
    }

    #[test]
    fn cgroup_free_memory_includes_reclaimable_cache() {
        let files: HashMap<&str, &str> = [
            ("/g/memory.max", "1000\n"),
            ("/g/memory.high", "900\n"),
            ("/g/memory.current", "500\n"),
            ("/g/memory.stat", "anon 1\ninactive_file 300\nactive_file 7\n"),
            ("/free/memory.max", "max\n"),
            ("/free/memory.current", "500\n"),
            ("/old/memory.limit_in_bytes", "1000\n"),
            ("/old/memory.usage_in_bytes", "1200\n"),
        ]
        .into();
        let read = |path: &Path| files.get(path.to_str()?).map(|text| (*text).to_owned());
        assert_eq!(left(&VERSION_2, Path::new("/g"), &read), Some(700));
        assert_eq!(left(&VERSION_2, Path::new("/free"), &read), None);
        assert_eq!(left(&VERSION_1, Path::new("/old"), &read), Some(0));
        assert_eq!(left(&VERSION_2, Path::new("/missing"), &read), None);
    }
}
