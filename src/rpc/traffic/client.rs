//! The user, certificate and address of a call.

use std::hash::{BuildHasher, RandomState};
use std::rc::Rc;
use std::sync::{Arc, LazyLock};

use crate::audit::Fields;
use crate::h2::StreamId;
use crate::proto::ringdpb;
use crate::rpc::Core;
use crate::rpc::transport::connection::Connection;

/// Longer names are cut in the top lists.
const NAME_BYTES_MAX: usize = 256;

/// The key is random, so that no user can choose names that count as those of another.
static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

#[derive(Debug, Default)]
pub struct Client {
    /// Empty without valid credentials, or while auth is off.
    pub user: Rc<str>,
    pub certificate: Rc<str>,
    /// The IP address and the port; empty for a Unix socket.
    pub address: Rc<str>,
    /// The audit log's fields for the certificate and the address.
    pub origin: Arc<Fields>,
    pub user_hash: u64,
    /// Equal for all connections of a user from one host.
    pub hash: u64,
}

impl Client {
    pub fn new(user: Rc<str>, certificate: Rc<str>, address: Rc<str>) -> Rc<Client> {
        let mut origin = Fields::default();
        origin.text("certificate", &*certificate).text("address", &*address);
        let (user_hash, hash) = (hash_of_user(&user), hash_of(&user, &certificate, &address));
        Rc::new(Client { user, certificate, address, origin: Arc::new(origin), user_hash, hash })
    }

    /// Identifies the clients that have one share of the scheduler: a user, or else a certificate, or else a host.
    pub fn share(&self) -> u64 {
        match (self.user.is_empty(), self.certificate.is_empty()) {
            (false, _) => self.user_hash,
            (true, false) => hash_of_user(&self.certificate),
            (true, true) => self.hash,
        }
    }

    /// The share of a connection from `address` that has named no user and no certificate.
    pub fn share_of_host(address: &str) -> u64 {
        hash_of("", "", address)
    }

    pub fn host(&self) -> &str {
        host_of(&self.address)
    }

    /// Describes the client, with its port or only with its host.
    pub fn describe(&self, has_port: bool) -> ringdpb::Client {
        let cut = |name: &str| name[..name.floor_char_boundary(NAME_BYTES_MAX)].to_owned();
        let address = if has_port { &self.address } else { host_of(&self.address) };
        ringdpb::Client {
            user: cut(&self.user),
            certificate: cut(&self.certificate),
            address: address.to_owned(),
        }
    }
}

pub fn hash_of_user(user: &str) -> u64 {
    HASHER.hash_one(user)
}

fn hash_of(user: &str, certificate: &str, address: &str) -> u64 {
    HASHER.hash_one((user, certificate, host_of(address)))
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// What the user of a connection's latest call was derived from: whether auth was on, whether the call came through the
/// gateway, and its token.
pub type Identified = Option<(bool, bool, Option<Rc<str>>)>;

impl Core {
    /// Like [`Core::identify_now`], but a call whose token must wait counts for the connection's last client.
    #[inline]
    pub(in crate::rpc) fn identify(&mut self, connection: &mut Connection, stream: StreamId) {
        if !self.defers_token(connection, stream) {
            self.identify_now(connection, stream);
        }
    }

    /// Sets `connection.client` to the client of the call on `stream`. Calls mostly have the same one as the call before.
    #[inline]
    pub(in crate::rpc) fn identify_now(&mut self, connection: &mut Connection, stream: StreamId) {
        let is_on = self.is_auth_enabled();
        let credentials = connection.credentials.get(&stream).filter(|_| is_on);
        let by_gateway = credentials.is_some_and(|it| it.by_gateway);
        let token = credentials.and_then(|it| it.token.as_ref());
        let known = connection.identified.as_ref();
        if known
            .is_some_and(|known| (known.0, known.1, known.2.as_ref()) == (is_on, by_gateway, token))
        {
            return;
        }
        let identified = (is_on, by_gateway, token.cloned());
        let who = self.identity(&connection.credentials(stream));
        // A token that is unknown now may be valid later.
        connection.identified = who.is_ok().then_some(identified);
        let user = who.ok().flatten().unwrap_or_default().user;
        let Client { user: former, certificate, address, .. } = &*connection.client;
        if **former != *user {
            connection.client = Client::new(user.into(), certificate.clone(), address.clone());
            connection.note_user();
        }
    }
}

impl Connection {
    /// The share that pays for this connection's input. Input has no token yet, so that is the last user that it has named.
    #[inline]
    pub(in crate::rpc) fn source(&self) -> u64 {
        self.last_user.unwrap_or_else(|| self.client.share())
    }

    fn note_user(&mut self) {
        let user = self.client.user_hash;
        if !self.client.user.is_empty()
            && self.last_user.replace(user) != Some(user)
            && let Some(remote) = &self.remote
        {
            remote.set_source(user);
        }
    }
}
