//! Finds this machine's address on the interface with the default route. etcd advertises that address if it listens on
//! all addresses and no other URL is configured.

use std::ffi::CStr;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The address of the default route's interface, preferring IPv4. `None` if there is no default route.
pub fn default_host() -> Option<IpAddr> {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let addresses = interface_addresses();
    let address_of = |interface: &str, wanted: fn(&IpAddr) -> bool| {
        let of_interface = |(name, address): &(String, IpAddr)| {
            (name == interface && wanted(address)).then_some(*address)
        };
        addresses.iter().find_map(of_interface)
    };
    let by_ipv4 = || address_of(default_ipv4(&read("/proc/net/route"))?, IpAddr::is_ipv4);
    let by_ipv6 = || address_of(default_ipv6(&read("/proc/net/ipv6_route"))?, is_global_ipv6);
    by_ipv4().or_else(by_ipv6)
}

fn is_global_ipv6(address: &IpAddr) -> bool {
    // A link-local address is useless in a URL for other hosts.
    matches!(address, IpAddr::V6(address) if !address.is_unicast_link_local())
}

/// Finds the interface of the default route in `/proc/net/route`. The columns are name, destination, gateway, flags,
/// two counters, metric, mask and more.
fn default_ipv4(routes: &str) -> Option<&str> {
    let defaults = routes.lines().skip(1).filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [name, "00000000", _, _, _, _, metric, "00000000", ..] = fields[..] else {
            return None;
        };
        Some((metric.parse::<u32>().ok()?, name))
    });
    // Of several default routes, the kernel uses the one with the lowest metric.
    defaults.min().map(|(_, name)| name)
}

/// Finds the interface of the default route in `/proc/net/ipv6_route`. The columns are destination, its prefix length,
/// source, its prefix length, next hop, metric, two counters, flags and name; numbers are hexadecimal. Reject routes
/// are listed under `lo`.
fn default_ipv6(routes: &str) -> Option<&str> {
    let defaults = routes.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [destination, "00", _, _, _, metric, _, _, _, name] = fields[..] else { return None };
        let is_default = destination.bytes().all(|digit| digit == b'0') && name != "lo";
        is_default.then_some((u32::from_str_radix(metric, 16).ok()?, name))
    });
    defaults.min().map(|(_, name)| name)
}

/// All addresses of all interfaces, in the kernel's order.
fn interface_addresses() -> Vec<(String, IpAddr)> {
    let mut found = Vec::new();
    let mut first: *mut libc::ifaddrs = std::ptr::null_mut();
    // SAFETY: the function writes to `first`, which lives through the call.
    if unsafe { libc::getifaddrs(&raw mut first) } != 0 {
        crate::shell::optional_syscalls::GETIFADDRS.failed(&std::io::Error::last_os_error());
        return found;
    }
    let mut next = first;
    // SAFETY: the list stays valid until it is freed below, and each `next` is null or an entry of it.
    while let Some(entry) = unsafe { next.as_ref() } {
        next = entry.ifa_next;
        // SAFETY: each address in the list is null, or has the size and alignment of its family.
        let address = unsafe { address_of(entry.ifa_addr) };
        if let Some(address) = address {
            // SAFETY: each entry has a NUL-terminated name.
            let name = unsafe { CStr::from_ptr(entry.ifa_name) };
            found.push((name.to_string_lossy().into_owned(), address));
        }
    }
    // SAFETY: the list came from `getifaddrs`, and no reference into it remains.
    unsafe { libc::freeifaddrs(first) };
    found
}

/// Extracts the IP address from a C socket address.
///
/// # Safety
///
/// `address` must be null or point to a socket address that has the size of its family.
unsafe fn address_of(address: *const libc::sockaddr) -> Option<IpAddr> {
    // SAFETY: guaranteed by the caller.
    let family = i32::from(unsafe { address.as_ref() }?.sa_family);
    match family {
        libc::AF_INET => {
            // SAFETY: the family is `AF_INET`.
            let address = unsafe { &*address.cast::<libc::sockaddr_in>() };
            Some(Ipv4Addr::from(u32::from_be(address.sin_addr.s_addr)).into())
        }
        libc::AF_INET6 => {
            // SAFETY: the family is `AF_INET6`.
            let address = unsafe { &*address.cast::<libc::sockaddr_in6>() };
            Some(Ipv6Addr::from(address.sin6_addr.s6_addr).into())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_route_with_the_lowest_metric_wins() {
        let routes = "\
            Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\tWindow\tIRTT\n\
            wlan0\t00000000\t0102A8C0\t0003\t0\t0\t600\t00000000\t0\t0\t0\n\
            eth0\t00000000\t0100000A\t0003\t0\t0\t100\t00000000\t0\t0\t0\n\
            eth1\t0000000A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n";
        assert_eq!(default_ipv4(routes), Some("eth0"));
        assert_eq!(default_ipv4(routes.lines().next().unwrap()), None);
        assert_eq!(default_ipv4(""), None);
    }

    #[test]
    fn ipv6_reject_route_is_not_the_default_route() {
        let zero = "0".repeat(32);
        let line = |metric: &str, name: &str| {
            format!("{zero} 00 {zero} 00 {zero} {metric} 00000001 00000000 00200200 {name}\n")
        };
        let routes = line("ffffffff", "lo") + &line("00000400", "eth0") + &line("00000064", "eth1");
        assert_eq!(default_ipv6(&routes), Some("eth1"));
        assert_eq!(default_ipv6(&line("ffffffff", "lo")), None);
    }

    #[test]
    fn loopback_address_is_never_chosen_as_the_default_host() {
        let loopback = (String::from("lo"), IpAddr::from([127, 0, 0, 1]));
        assert!(interface_addresses().contains(&loopback));
        assert!(default_host().is_none_or(|host| !host.is_loopback()));
    }
}
