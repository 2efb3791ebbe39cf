//! Discovers a new cluster's members through another etcd cluster (`--discovery-endpoints`). [`Registry`] decides who
//! is a member. This file makes the requests, with blocking sockets, before the event loop starts.
//!
//! Failed requests are retried forever, with exponential backoff up to a few minutes, so a member may start before the
//! discovery service. Discovery fails only if the service has no cluster size or the cluster is already full.

use crate::client::{Endpoint, Method};
use crate::config::{Config, Discovery};
use crate::membership::{Cluster, Registry, RegistryError, registered_size};
use crate::proto::etcdserverpb as pb;
use crate::proto::mvccpb::event::EventType;
use crate::shell::client::watch::{WatchUpdate, Watcher};
use crate::shell::client::{Client, Files, KEEPALIVE_TIME_MIN, Login, Settings};
use crate::shell::limits::DISCOVERY_BACKOFFS;
use prost::Message;
use prost::bytes::Bytes;
use std::time::{Duration, Instant};

const WATCH_PERIOD: Duration = Duration::from_secs(1);

/// Registers this member with the discovery service, and waits until the expected number of members have registered.
/// Returns them as an `--initial-cluster` value.
pub fn initial_cluster(config: &Config, discovery: &Discovery) -> Result<String, String> {
    let failed = |error: &dyn std::fmt::Display| {
        tracing::warn!(
            discovery_token = discovery.token,
            discovery_endpoints = discovery.endpoints.join(","),
            error = %error,
            "failed to bootstrap; discovery token was already used"
        );
        tracing::warn!("do not reuse discovery token; generate a new one to bootstrap a cluster");
        format!("failed to join discovery cluster ({error})")
    };
    let mut urls: Vec<String> =
        config.initial_advertise_peer_urls.iter().map(|url| url.as_str().to_owned()).collect();
    urls.sort();
    // A member's ID depends only on its own URLs and the token, so it is known before the others are.
    let alone = [(config.name.clone(), urls.clone())];
    let alone = Cluster::bootstrap(&alone, &discovery.token).map_err(|error| failed(&error))?;
    let id = alone.by_name(&config.name).map_or(0, |member| member.id);
    let pairs: Vec<String> = urls.iter().map(|url| format!("{}={url}", config.name)).collect();

    let client = Client::new(settings(discovery).map_err(|error| failed(&error))?);
    let mut service = Service { discovery, client, retries: 0 };
    service.join(id, &pairs.join(",")).map_err(|error| failed(&error))
}

/// Client settings for the discovery service.
fn settings(discovery: &Discovery) -> Result<Settings, String> {
    let Discovery { cert, key, cacert, insecure_skip_verify: takes_any, .. } = discovery;
    let files = Files {
        cert: cert.as_deref(),
        key: key.as_deref(),
        cacert: cacert.as_deref(),
        takes_any: *takes_any,
    };
    let has_files = cert.is_some() || key.is_some() || cacert.is_some();
    let prefers_tls = has_files || *takes_any || !discovery.insecure_transport;
    let endpoints = discovery.endpoints.iter().map(|text| Endpoint::parse(text, prefers_tls));
    let endpoints: Vec<_> = endpoints.collect::<Result<_, _>>()?;
    let login = match discovery.user.as_str() {
        "" => Login::Anonymous,
        name => Login::Password { name: name.to_owned(), password: discovery.password.clone() },
    };
    Ok(Settings {
        tls: files.read(&endpoints)?,
        login,
        dial_timeout: Duration::from_millis(discovery.dial_timeout_ms),
        keepalive_time: Duration::from_millis(discovery.keepalive_time_ms).max(KEEPALIVE_TIME_MIN),
        keepalive_timeout: Duration::from_millis(discovery.keepalive_timeout_ms),
        ..Settings::new(endpoints)
    })
}

/// A client of the discovery service.
struct Service<'a> {
    discovery: &'a Discovery,
    client: Client,
    /// Number of consecutive failures, which determines the backoff.
    retries: u32,
}

/// The discovery service's state at one revision: the expected cluster size and the registered members.
struct RegistryState {
    size: usize,
    registry: Registry,
    revision: i64,
}

impl Service<'_> {
    fn join(&mut self, id: u64, own: &str) -> Result<String, RegistryError> {
        // Check before registering, so that a member too many leaves no entry behind.
        self.read_registry(id)?;
        self.register(id, own);
        // Check again: others may have registered at the same time and taken the last places.
        let mut state = self.read_registry(id)?;
        while state.registry.count() < state.size {
            tracing::info!(
                cluster_size = state.size,
                found_peers = state.registry.count(),
                "waiting for peers from discovery service"
            );
            if let Err(error) = self.watch(&mut state) {
                self.back_off("waiting for peers", &error);
                // The missed events may be compacted, so read the whole state again.
                state = self.read_registry(id)?;
            }
        }
        let text = state.registry.initial_cluster(state.size);
        tracing::info!(cluster = text, "discovery joined cluster successfully");
        Ok(text)
    }

    /// Reads the expected cluster size and the registered members from the discovery service, retrying on errors. Fails
    /// if the cluster is already full without this member, whose id is `id`.
    fn read_registry(&mut self, id: u64) -> Result<RegistryState, RegistryError> {
        loop {
            match self.try_read_registry() {
                Ok((size, registry, revision)) => {
                    self.retries = 0;
                    let size = registered_size(size.as_deref())?;
                    registry.expect_place(id, size)?;
                    return Ok(RegistryState { size, registry, revision });
                }
                Err(error) => self.back_off("cluster status check", &error),
            }
        }
    }

    fn try_read_registry(&mut self) -> Result<(Option<Bytes>, Registry, i64), String> {
        let token = &self.discovery.token;
        let key = Registry::size_key(token).into();
        let size: pb::RangeResponse =
            self.call(Method::Range, &pb::RangeRequest { key, ..Default::default() })?;
        let size = size.kvs.into_iter().next().map(|kv| kv.value);
        let mut registry = Registry::new(token);
        let (key, range_end) = prefix(&registry);
        let members: pb::RangeResponse =
            self.call(Method::Range, &pb::RangeRequest { key, range_end, ..Default::default() })?;
        for kv in &members.kvs {
            add(&mut registry, &kv.key, &kv.value, kv.create_revision);
        }
        let revision = members.header.map_or(0, |header| header.revision);
        Ok((size, registry, revision))
    }

    fn register(&mut self, id: u64, own: &str) {
        let key = Registry::new(&self.discovery.token).key_of(id);
        loop {
            let (key, value) = (Bytes::from(key.clone()), Bytes::from(own.to_owned()));
            let put = pb::PutRequest { key, value, ..Default::default() };
            match self.call::<pb::PutResponse>(Method::Put, &put) {
                Ok(_) => break,
                Err(error) => self.back_off("register member itself", &error),
            }
        }
        self.retries = 0;
        tracing::info!(member_key = key, member_info = own, "register member itself successfully");
    }

    /// Watches the discovery service's member keys, and adds each new member to `state`, until the expected cluster
    /// size is reached.
    fn watch(&mut self, state: &mut RegistryState) -> Result<(), String> {
        let (key, range_end) = prefix(&state.registry);
        // Continue right after the revision that was read, so that no registration is missed.
        let start_revision = state.revision + 1;
        let mut watcher = Watcher::new(self.client.settings().clone());
        watcher.add(pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            ..Default::default()
        });
        while state.registry.count() < state.size {
            let updates = watcher.next(Instant::now() + WATCH_PERIOD).map_err(|e| e.to_string())?;
            for WatchUpdate { response, .. } in updates {
                if response.canceled {
                    return Err(response.cancel_reason);
                }
                take(&mut state.registry, &response);
            }
            if let Some(why) = watcher.take_loss() {
                return Err(why);
            }
        }
        // Dropping the connection also cancels the watch.
        Ok(())
    }

    /// Makes a unary call with the configured request timeout.
    fn call<R: Message + Default>(
        &mut self,
        method: Method,
        request: &impl Message,
    ) -> Result<R, String> {
        let timeout = Duration::from_millis(self.discovery.request_timeout_ms.max(1));
        let answer = self.client.call(method, request, Instant::now() + timeout);
        answer.map_err(|error| match error.cause() {
            Some(cause) => format!("{error}: {cause}"),
            None => error.to_string(),
        })
    }

    fn back_off(&mut self, step: &str, error: &str) {
        self.retries += 1;
        let backoff = Duration::from_secs(1 << self.retries.min(DISCOVERY_BACKOFFS));
        tracing::warn!(
            reason = step,
            error,
            backoff = ?backoff,
            "retry connecting to discovery service"
        );
        std::thread::sleep(backoff);
    }
}

fn prefix(registry: &Registry) -> (Bytes, Bytes) {
    let mut end = registry.prefix().as_bytes().to_vec();
    // The prefix ends with a letter, so this cannot overflow.
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    (registry.prefix().to_owned().into(), end.into())
}

fn take(registry: &mut Registry, response: &pb::WatchResponse) {
    for event in response.events.iter().filter(|event| event.r#type() == EventType::Put) {
        if let Some(kv) = &event.kv {
            add(registry, &kv.key, &kv.value, kv.create_revision);
        }
    }
}

fn add(registry: &mut Registry, key: &[u8], value: &[u8], created: i64) {
    let (member_key, member_info) = (String::from_utf8_lossy(key), String::from_utf8_lossy(value));
    let (member_key, member_info) = (&*member_key, &*member_info);
    match registry.add(key, value, created) {
        Ok(()) => {
            tracing::info!(member_key, member_info, "found peer from discovery service");
        }
        Err(why) => tracing::warn!(member_key, member_info, "{why}"),
    }
}
