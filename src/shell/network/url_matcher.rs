//! Compares URLs by the addresses that they resolve to, so that a host name matches its IP address.
//!
//! Only for use at startup, because it blocks on DNS.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{IpAddr, ToSocketAddrs};
use std::time::{Duration, Instant};

use crate::config::{Address, Url};

/// Maximum total time spent retrying failed DNS lookups, as in etcd. Retries are needed because a member's DNS name may
/// not exist until shortly after the member has started.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Compares URLs by resolving their host names. Each name is resolved once.
pub struct UrlMatcher {
    look_up: fn(&str) -> Vec<IpAddr>,
    time_left: Cell<Duration>,
    known: RefCell<BTreeMap<String, Vec<IpAddr>>>,
}

impl Default for UrlMatcher {
    fn default() -> UrlMatcher {
        UrlMatcher::new(look_up, RESOLVE_TIMEOUT)
    }
}

fn look_up(host: &str) -> Vec<IpAddr> {
    let found = (host, 0).to_socket_addrs();
    found.map_or_else(|_| Vec::new(), |found| found.map(|address| address.ip()).collect())
}

/// Whether two lists contain the same URL strings, in any order.
pub fn are_identical(one: &[String], other: &[String]) -> bool {
    let (one, other) = unmatched(texts(one), texts(other), |one, other| one == other);
    one.is_empty() && other.is_empty()
}

fn texts(urls: &[String]) -> Vec<&str> {
    urls.iter().map(String::as_str).collect()
}

/// Removes from both lists each pair of URLs that `is_same` matches. Returns the URLs that remain in `one` and in
/// `other`.
fn unmatched<'a>(
    one: Vec<&'a str>,
    mut other: Vec<&'a str>,
    is_same: impl Fn(&str, &str) -> bool,
) -> (Vec<&'a str>, Vec<&'a str>) {
    let mut alone = Vec::new();
    for url in one {
        match other.iter().position(|other| is_same(url, other)) {
            Some(at) => drop(other.remove(at)),
            None => alone.push(url),
        }
    }
    (alone, other)
}

impl UrlMatcher {
    fn new(look_up: fn(&str) -> Vec<IpAddr>, time_left: Duration) -> UrlMatcher {
        UrlMatcher { look_up, time_left: Cell::new(time_left), known: RefCell::default() }
    }

    /// Whether the URLs of two lists can be paired up so that each pair has the same address. Names are only resolved
    /// for URLs whose text differs.
    pub fn are_same(&self, one: &[String], other: &[String]) -> bool {
        // Pair up identical texts first, because a lookup can take many seconds.
        let (one, other) = unmatched(texts(one), texts(other), |one, other| one == other);
        one.len() == other.len()
            && unmatched(one, other, |one, other| self.is_same(one, other)).0.is_empty()
    }

    fn is_same(&self, one: &str, other: &str) -> bool {
        let (Ok(one), Ok(other)) = (Url::parse(one), Url::parse(other)) else { return false };
        let (Address::Tcp { host, port }, Address::Tcp { host: other_host, port: other_port }) =
            (&one.address, &other.address)
        else {
            return (one.scheme, &one.address) == (other.scheme, &other.address);
        };
        (one.scheme, port) == (other.scheme, other_port)
            && (host.eq_ignore_ascii_case(other_host) || {
                let there = self.addresses(other_host);
                self.addresses(host).iter().any(|address| there.contains(address))
            })
    }

    fn addresses(&self, host: &str) -> Vec<IpAddr> {
        if let Ok(address) = host.parse() {
            return vec![address];
        }
        if let Some(known) = self.known.borrow().get(host) {
            return known.clone();
        }
        let begin = Instant::now();
        let mut found = (self.look_up)(host);
        while found.is_empty() && begin.elapsed() + RETRY_INTERVAL <= self.time_left.get() {
            tracing::warn!(host, "failed to resolve the host of a peer URL; trying again");
            std::thread::sleep(RETRY_INTERVAL);
            found = (self.look_up)(host);
        }
        self.time_left.set(self.time_left.get().saturating_sub(begin.elapsed()));
        // An empty result is cached too, so that a missing name is waited for only once.
        self.known.borrow_mut().insert(host.to_owned(), found.clone());
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matcher() -> UrlMatcher {
        let look_up = |host: &str| match host {
            "m1.example" | "M1.example" => vec![[10, 0, 0, 1].into()],
            "both.example" => vec![[10, 0, 0, 9].into(), [10, 0, 0, 2].into()],
            _ => Vec::new(),
        };
        UrlMatcher::new(look_up, Duration::ZERO)
    }

    fn urls(text: &str) -> Vec<String> {
        text.split(',').map(str::to_owned).collect()
    }

    #[test]
    fn host_name_url_matches_its_resolved_address() {
        for (one, other) in [
            ("http://m1.example:1", "http://10.0.0.1:1"),
            ("http://unknown.example:1", "http://unknown.example:1"),
            ("http://unknown.example:1", "http://Unknown.Example:1"),
            ("http://10.0.0.2:1,http://m1.example:2", "http://10.0.0.1:2,http://both.example:1"),
            ("unix:/run/a", "unix:/run/a"),
        ] {
            assert!(matcher().are_same(&urls(one), &urls(other)), "{one} and {other}");
            assert!(matcher().are_same(&urls(other), &urls(one)), "{other} and {one}");
        }
        for (one, other) in [
            ("http://m1.example:1", "http://10.0.0.1:2"),
            ("http://m1.example:1", "https://10.0.0.1:1"),
            ("http://m1.example:1", "http://both.example:1"),
            ("http://unknown.example:1", "http://another.example:1"),
            ("http://m1.example:1", "http://m1.example:1,http://10.0.0.1:1"),
            ("http://m1.example:1,http://10.0.0.1:1", "http://10.0.0.1:1,http://10.0.0.2:1"),
            ("unix:/run/a", "unix:/run/b"),
        ] {
            assert!(!matcher().are_same(&urls(one), &urls(other)), "{one} and {other}");
        }
    }

    #[test]
    fn identical_urls_match_without_dns_lookup() {
        let matcher = UrlMatcher::new(|host| panic!("{host} is looked up"), Duration::ZERO);
        let (one, other) = (urls("http://a:1,http://b:1"), urls("http://b:1,http://a:1"));
        assert!(matcher.are_same(&one, &other) && are_identical(&one, &other));
        assert!(!are_identical(&one, &urls("http://a:1,http://a:1")));
    }
}
