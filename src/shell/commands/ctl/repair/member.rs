//! Reads the state of one member.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};

use crate::client::Method;
use crate::ctl::failure::Failure;
use crate::ctl::repair::{Item, Kind};
use crate::grpc::Code;
use crate::proto::etcdserverpb as pb;
use crate::proto::mvccpb::KeyValue;
use crate::proto::repairpb::{ReplaceStoreRequest, ReplaceStoreResponse};
use crate::shell::client::Client;
use crate::shell::client::error::Error;
use crate::shell::commands::ctl::Context;
use crate::text::escape;

pub const REPLACE_STORE: &str = "/ringdpb.Repair/ReplaceStore";
/// The time limit of a hash without `--command-timeout`. A store that is not in memory is read from the disk.
const HASH_TIMEOUT: Duration = Duration::from_secs(600);
/// A page of keys should have about this size.
const PAGE_BYTES: i64 = 2 << 20;
const PAGE_KEYS_MAX: i64 = 5_000;
/// The limit of a response without `--max-recv-bytes`. A larger page is requested again with fewer keys.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Why a member's data could not be read.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Unread {
    #[error("it has never started")]
    NeverStarted,
    #[error(
        "it is a learner, and a learner computes no hash; if it may have wrong data, remove it and start it empty; if only it may be right, promote it"
    )]
    Learner,
    #[error("member {0:x} answers at its URL")]
    OtherMember(u64),
    #[error("it has applied only {applied} of {wanted} entries")]
    Behind { applied: u64, wanted: u64 },
    #[error("the revision was compacted while it was read; try again")]
    Compacted,
    #[error("it cannot be reached: {0}")]
    Unreachable(String),
    #[error("{0}")]
    Failed(String),
}

impl From<Error> for Unread {
    fn from(error: Error) -> Unread {
        // The text comes from the network.
        let text = escape(error.cause().map_or(error.to_string(), str::to_owned).as_bytes());
        match error {
            _ if error.has_message("required revision has been compacted") => Unread::Compacted,
            _ if error.is_deadline() => Unread::Unreachable(text),
            _ => Unread::Failed(text),
        }
    }
}

pub struct Member {
    pub listed: pb::Member,
    /// The name as it may be printed, or the ID if there is no name.
    pub name: String,
    client: Option<Client>,
    timeout: Duration,
    hash_timeout: Duration,
}

/// Users, roles, leases and the state of authentication, by kind and name.
pub type Records = BTreeMap<(Kind, Vec<u8>), Item>;

impl Member {
    pub fn new(context: &Context, listed: pb::Member) -> Result<Member, Failure> {
        let (global, mut client) = (&context.global, None);
        if !listed.client_urls.is_empty() {
            let mut settings = context.settings_for(global.read_endpoints(&listed.client_urls)?)?;
            if global.max_recv_bytes == 0 {
                settings.response_bytes_max = RESPONSE_BYTES_MAX;
            }
            client = Some(Client::new(settings).retrying_for(global.command_timeout()));
        }
        let name = match listed.name.as_bytes() {
            [] => format!("{:x}", listed.id),
            name => escape(name),
        };
        let hash_timeout = global.command_timeout.unwrap_or(HASH_TIMEOUT);
        Ok(Member { listed, name, client, timeout: global.command_timeout(), hash_timeout })
    }

    pub fn client(&mut self) -> Result<&mut Client, Unread> {
        match &mut self.client {
            _ if self.listed.is_learner => Err(Unread::Learner),
            Some(client) => Ok(client),
            None => Err(Unread::NeverStarted),
        }
    }

    fn call<R: Message + Default>(
        &mut self,
        method: Method,
        request: &impl Message,
    ) -> Result<R, Unread> {
        let until = Instant::now() + self.timeout;
        Ok(self.client()?.call(method, request, until)?)
    }

    /// The member's status, once it has applied the log up to `index`.
    pub fn status_at(&mut self, index: u64) -> Result<pb::StatusResponse, Unread> {
        let until = Instant::now() + self.timeout;
        loop {
            let status: pb::StatusResponse = self.call(Method::Status, &pb::StatusRequest {})?;
            // Behind a proxy, one member could be compared with itself.
            let answering = status.header.unwrap_or_default().member_id;
            if answering != self.listed.id {
                return Err(Unread::OtherMember(answering));
            }
            if status.raft_applied_index >= index {
                return Ok(status);
            }
            if Instant::now() >= until {
                return Err(Unread::Behind { applied: status.raft_applied_index, wanted: index });
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    pub fn hash(&mut self, revision: i64) -> Result<pb::HashKvResponse, Unread> {
        let until = Instant::now() + self.hash_timeout;
        Ok(self.client()?.call(Method::HashKv, &pb::HashKvRequest { revision }, until)?)
    }

    /// An ID that changes when the store is replaced.
    pub fn store_id(&mut self) -> Result<u64, Unread> {
        let request = ReplaceStoreRequest { member_id: self.listed.id, source_id: 0 };
        let until = Instant::now() + self.timeout;
        Ok(self.client()?.read::<ReplaceStoreResponse>(REPLACE_STORE, &request, until)?.store_id)
    }

    /// Reads what has no revisions, and so can only be compared as it is now.
    pub fn records(&mut self) -> Result<Records, Unread> {
        let mut records = Records::new();
        let auth: pb::AuthStatusResponse =
            self.call(Method::AuthStatus, &pb::AuthStatusRequest {})?;
        let state = if auth.enabled { "on" } else { "off" };
        let summary = format!("{state}, at its revision {}", auth.auth_revision);
        records.insert((Kind::Auth, Vec::new()), Item::shown(summary));

        let users: pb::AuthUserListResponse =
            self.call(Method::UserList, &pb::AuthUserListRequest {})?;
        for name in users.users {
            let request = pb::AuthUserGetRequest { name };
            let user: pb::AuthUserGetResponse = self.call(Method::UserGet, &request)?;
            let summary = format!("roles: {}", user.roles.len());
            let digest = digest(&pb::AuthUserGetResponse { header: None, ..user });
            records.insert((Kind::User, request.name.into()), Item { summary, digest });
        }
        let roles: pb::AuthRoleListResponse =
            self.call(Method::RoleList, &pb::AuthRoleListRequest {})?;
        for role in roles.roles {
            let request = pb::AuthRoleGetRequest { role };
            let role: pb::AuthRoleGetResponse = self.call(Method::RoleGet, &request)?;
            let summary = format!("permissions: {}", role.perm.len());
            let digest = digest(&pb::AuthRoleGetResponse { header: None, ..role });
            records.insert((Kind::Role, request.role.into()), Item { summary, digest });
        }
        let leases: pb::LeaseLeasesResponse =
            self.call(Method::LeaseLeases, &pb::LeaseLeasesRequest {})?;
        for lease in leases.leases {
            let name = format!("{:016x}", lease.id).into();
            records.insert((Kind::Lease, name), Item::shown("exists".to_owned()));
        }
        Ok(records)
    }
}

fn digest(message: &impl Message) -> Vec<u8> {
    Sha256::digest(message.encode_to_vec()).to_vec()
}

/// Describes a key without showing its value.
pub fn describe(kv: &KeyValue) -> Item {
    let KeyValue { mod_revision, version, value, .. } = kv;
    let summary = format!("revision {mod_revision}, version {version}, {} bytes", value.len());
    Item { summary, digest: digest(kv) }
}

/// The keys of one member at one revision, in order. It holds one page at a time.
pub struct Keys {
    page: VecDeque<KeyValue>,
    /// The request for the next page, if there is one.
    next: Option<pb::RangeRequest>,
}

impl Keys {
    pub fn at(revision: i64) -> Keys {
        let (key, range_end) = (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
        let all = pb::RangeRequest { key, range_end, revision, ..Default::default() };
        let first = pb::RangeRequest { limit: 16, serializable: true, ..all };
        Keys { page: VecDeque::new(), next: Some(first) }
    }

    /// Reads the next page from `member`, if the last one is used up.
    pub fn fill(&mut self, member: &mut Member) -> Result<(), Unread> {
        while let Some(mut request) = self.next.take_if(|_| self.page.is_empty()) {
            let until = Instant::now() + member.timeout;
            let page: pb::RangeResponse =
                match member.client()?.call(Method::Range, &request, until) {
                    Err(Error::Status { code, .. })
                        if code == Code::ResourceExhausted as u32 && request.limit > 1 =>
                    {
                        request.limit = (request.limit / 8).max(1);
                        self.next = Some(request);
                        continue;
                    }
                    result => result?,
                };
            if let Some(last) = page.kvs.last().filter(|_| page.more) {
                if last.key < request.key {
                    return Err(Unread::Failed("it returns its keys out of order".to_owned()));
                }
                request.key = [&last.key[..], b"\0"].concat().into();
                request.limit = (PAGE_BYTES * request.limit / page.encoded_len() as i64)
                    .clamp(1, (4 * request.limit).min(PAGE_KEYS_MAX));
                self.next = Some(request);
            }
            self.page = page.kvs.into();
        }
        Ok(())
    }

    /// The next key. Call [`Keys::fill`] first.
    pub fn peek(&self) -> Option<&Bytes> {
        self.page.front().map(|kv| &kv.key)
    }

    /// Takes the next key-value pair, if its key is `key`.
    pub fn take(&mut self, key: &Bytes) -> Option<KeyValue> {
        if self.peek() == Some(key) { self.page.pop_front() } else { None }
    }
}
