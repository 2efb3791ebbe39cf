//! Reads the members from etcd's flags or from discovery, and asks the peers for theirs. `member::bootstrap` decides. All of
//! this uses blocking sockets, before the event loop starts.

use crate::config::{ClusterState, Config, Url, UsageError};
use crate::member::bootstrap::{AreSame, Flags, InitialMembership, membership, reject_if_too_old};
use crate::membership::Cluster;
use crate::peer::{Listing, Query};
use crate::shell::client::socket::{ByteStream, Timed, connect};
use crate::shell::limits::{ASK_EXISTING_TIMEOUT, ASK_NEW_TIMEOUT};
use crate::shell::network::local_address;
use crate::shell::network::url_matcher::{UrlMatcher, are_identical};
use crate::shell::startup::{discovery, srv};
use crate::tls::dial;
use rustls::ClientConfig;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum length of a response with the version of an etcd member.
const VERSION_BYTES_MAX: usize = 16 << 10;

/// Settings for connecting to other members.
#[derive(Clone)]
struct DialSettings {
    tls: Arc<ClientConfig>,
    /// Source address of connections. `None` for any.
    local: Option<IpAddr>,
}

/// Determines the initial cluster from the flags, from discovery, or by asking the peers. `is_first_start`: this member
/// has never written any data here.
pub fn initial_membership(
    config: &Config,
    tls: &Arc<ClientConfig>,
    is_first_start: bool,
) -> Result<InitialMembership, String> {
    let discovered;
    let config = match (&config.discovery_srv, &config.discovery) {
        (Some(domain), _) => {
            let initial_cluster = srv::initial_cluster(config, domain)?;
            discovered = Config { initial_cluster, ..config.clone() };
            &discovered
        }
        (None, Some(_)) if config.initial_cluster_state == ClusterState::Existing => {
            let what = "discovery URL should not be set when joining existing initial cluster";
            return Err(what.to_owned());
        }
        (None, Some(discovery)) => {
            let initial_cluster = discovery::initial_cluster(config, discovery)?;
            let initial_cluster_token = discovery.token.clone();
            discovered = Config { initial_cluster, initial_cluster_token, ..config.clone() };
            &discovered
        }
        (None, None) => config,
    };
    let settings = DialSettings { tls: tls.clone(), local: local_address::of(config) };
    let matcher = UrlMatcher::default();
    let members = members(config, &matcher)?;
    let (own, others): (Vec<_>, Vec<_>) =
        members.iter().partition(|(name, _)| *name == config.name);
    let others: Vec<&str> = others.iter().flat_map(|(_, urls)| urls).map(String::as_str).collect();
    let own: Vec<String> = own.iter().flat_map(|(_, urls)| urls).cloned().collect();
    let tests: [AreSame; 2] = [&are_identical, &|a, b| matcher.are_same(a, b)];
    let (flags, timeout) = match config.initial_cluster_state {
        ClusterState::New => {
            let cluster = Cluster::bootstrap(&members, &config.initial_cluster_token)
                .map_err(|error| error.to_string())?;
            let member_id = cluster.by_name(&config.name).map_or(0, |member| member.id);
            (Flags::New { cluster, member_id }, ASK_NEW_TIMEOUT)
        }
        ClusterState::Existing => {
            (Flags::Existing { members: &members, own: &own, tests: &tests }, ASK_EXISTING_TIMEOUT)
        }
    };
    let mut etcd_url = None;
    let initial = membership(flags, is_first_start, || {
        let (url, listing) = ask(&others, &settings, timeout)?;
        etcd_url = (listing.member.0 == 0).then_some(url);
        Some(listing)
    })?;
    if let Some(url) = etcd_url {
        let page = version_page(&url, &settings, timeout)
            .map_err(|error| format!("cannot fetch the version of etcd from {url}: {error}"));
        reject_if_too_old(page, initial.joins)?;
    }
    Ok(initial)
}

/// Parses `--initial-cluster` into `(name, peer URLs)` pairs. This member's URLs there must resolve to the same
/// addresses as its advertised peer URLs, but may be spelled differently.
fn members(config: &Config, matcher: &UrlMatcher) -> Result<Vec<(String, Vec<String>)>, String> {
    let text = |error: UsageError| error.to_string();
    config.bootstrap_members().or_else(|error| {
        // The `existing` state skips the textual comparison of the URLs.
        let joins = Config { initial_cluster_state: ClusterState::Existing, ..config.clone() };
        let Ok(members) = joins.bootstrap_members() else { return Err(text(error)) };
        let own = members.iter().find(|(name, _)| *name == config.name);
        let advertised: Vec<String> =
            config.initial_advertise_peer_urls.iter().map(Url::to_string).collect();
        let agrees = own.is_some_and(|(_, urls)| matcher.are_same(urls, &advertised));
        if agrees { Ok(members) } else { Err(text(error)) }
    })
}

/// Asks all `urls` for the member list in parallel, and returns the first response with its URL.
fn ask(urls: &[&str], settings: &DialSettings, timeout: Duration) -> Option<(String, Listing)> {
    let (sender, answers) = std::sync::mpsc::channel();
    for url in urls {
        let (url, settings, sender) = ((*url).to_owned(), settings.clone(), sender.clone());
        std::thread::spawn(move || match ask_one(&url, &settings, timeout) {
            Ok(listing) => drop(sender.send((url, listing))),
            Err(error) => tracing::debug!(url, error = %error, "a member could not be reached"),
        });
    }
    // Without this sender, the wait ends as soon as all threads have failed.
    drop(sender);
    answers.recv_timeout(timeout).ok()
}

fn ask_one(url: &str, settings: &DialSettings, timeout: Duration) -> Result<Listing, String> {
    let deadline = Instant::now() + timeout;
    let url = Url::parse(url)?;
    let mut asked = Query::new();
    loop {
        let (query, request) = &mut asked;
        let receive = |chunk: Vec<u8>| query.receive(chunk.into()).transpose();
        let error = match exchange(&url, settings, deadline, request, receive)? {
            Ok(listing) => return Ok(listing),
            Err(error) => error,
        };
        // An older release closes the connection and names its protocol version. Retry with that version.
        asked = asked.0.again(&error).ok_or_else(|| error.to_string())?;
    }
}

/// Returns the JSON object that an etcd member serves as `/version`.
fn version_page(url: &str, settings: &DialSettings, timeout: Duration) -> Result<Vec<u8>, String> {
    let mut response = Vec::new();
    let receive = |chunk: Vec<u8>| {
        response.extend(chunk);
        let end = response.iter().position(|byte| *byte == b'}');
        let start = response.iter().position(|byte| *byte == b'{');
        let page = start.zip(end).and_then(|(start, end)| response.get(start..=end));
        page.map(<[u8]>::to_vec).or((response.len() > VERSION_BYTES_MAX).then(Vec::new))
    };
    let request = b"GET /version HTTP/1.0\r\nHost: member\r\n\r\n";
    exchange(&Url::parse(url)?, settings, Instant::now() + timeout, request, receive)
}

/// Sends `request` on a new connection, and passes the response to `receive` until that returns something.
fn exchange<T>(
    url: &Url,
    settings: &DialSettings,
    deadline: Instant,
    request: &[u8],
    mut receive: impl FnMut(Vec<u8>) -> Option<T>,
) -> Result<T, String> {
    // A socket does not accept a timeout of zero.
    let left = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
    let socket = connect(settings.local, &url.address, left).map_err(|error| error.to_string())?;
    let mut socket = Timed { socket, deadline };
    let mut speak = |wire: &mut dyn ByteStream| -> Result<T, String> {
        let text = |error: io::Error| error.to_string();
        wire.write_all(request).map_err(text)?;
        loop {
            let mut chunk = vec![0; 16 << 10];
            let got = wire.read(&mut chunk).map_err(text)?;
            chunk.truncate(got);
            if chunk.is_empty() {
                return Err("the other side closed the connection".to_owned());
            }
            if let Some(answer) = receive(chunk) {
                return Ok(answer);
            }
        }
    };
    match url.is_tls() {
        true => speak(&mut dial(settings.tls.clone(), url.host(), socket)?),
        false => speak(&mut socket),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Command;
    use crate::tls::{Contents, Material, Policy, Rules};

    /// Calls `members` for a one-member cluster, with `advertised` as `--initial-advertise-peer-urls` and `in_cluster`
    /// as the member's URL in `--initial-cluster`.
    fn founded(advertised: &str, in_cluster: &str) -> Result<Vec<(String, Vec<String>)>, String> {
        let args = [
            format!("--initial-advertise-peer-urls={advertised}"),
            format!("--initial-cluster=default={in_cluster}"),
        ];
        let env = std::iter::empty::<(&str, &str)>();
        let command = Config::parse(args.iter().map(String::as_str), env);
        let Ok(Command::Run(config)) = command else { panic!("it is to run: {command:?}") };
        members(&config, &UrlMatcher::default())
    }

    #[test]
    fn initial_cluster_may_use_another_name_for_the_advertised_address() {
        let url = "http://LOCALHOST:2380";
        let expected = vec![("default".to_owned(), vec![url.to_owned()])];
        assert_eq!(founded("http://127.0.0.1:2380", url), Ok(expected));
        let refused = founded("http://127.0.0.1:2380", "http://127.0.0.9:2380").unwrap_err();
        assert!(refused.contains("missing from --initial-advertise-peer-urls"), "{refused}");
    }

    #[test]
    fn member_list_query_returns_none_if_no_peer_is_reachable() {
        let nobody = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", nobody.local_addr().unwrap());
        drop(nobody);
        let tls =
            Material::new(&Contents::default(), &Rules::default(), &Policy::default()).unwrap();
        let urls = [&url, "https://127.0.0.1:1", "nonsense"];
        let settings = DialSettings { tls: tls.client, local: None };
        assert_eq!(ask(&urls, &settings, Duration::from_secs(5)), None);
    }

    #[test]
    fn signal_does_not_end_the_wait_for_a_peer() {
        use std::io::{Read, Write};
        use std::os::unix::thread::JoinHandleExt;

        signal_hook::flag::register(libc::SIGURG, Arc::default()).unwrap();
        let peer = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", peer.local_addr().unwrap());
        let tls =
            Material::new(&Contents::default(), &Rules::default(), &Policy::default()).unwrap();
        let settings = DialSettings { tls: tls.client, local: None };
        let asking =
            std::thread::spawn(move || version_page(&url, &settings, Duration::from_secs(60)));
        let (mut socket, _) = peer.accept().unwrap();
        assert!(socket.read(&mut [0; 100]).unwrap() > 0);
        for _ in 0..20 {
            // SAFETY: the thread has not been joined, so its ID is valid.
            unsafe { libc::pthread_kill(asking.as_pthread_t(), libc::SIGURG) };
            std::thread::sleep(Duration::from_millis(5));
        }
        socket.write_all(b"{}").unwrap();
        assert_eq!(asking.join().unwrap(), Ok(b"{}".to_vec()));
    }
}
