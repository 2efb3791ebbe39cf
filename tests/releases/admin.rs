//! A client of one member that writes and reads the test data, as root once auth is enabled.

use std::net::SocketAddr;
use std::time::Duration;

use prost::Message;
use ringd::proto::etcdserverpb as pb;

use crate::client::{Client, Reply, frame};
use crate::server::TIMEOUT;

pub const PASSWORD: &str = "secret";

pub struct Admin {
    pub client: Client,
    /// Auth token; empty until the first login.
    token: String,
}

impl Admin {
    pub async fn connect(at: SocketAddr) -> Admin {
        Admin { client: Client::connect(at).await, token: String::new() }
    }

    pub async fn log_in(&mut self, name: &str) {
        let (name, password) = (name.to_owned(), PASSWORD.to_owned());
        let request = pb::AuthenticateRequest { name, password };
        let response: pb::AuthenticateResponse =
            self.call("/etcdserverpb.Auth/Authenticate", &request).await;
        self.token = response.token;
    }

    /// Sends a request that must succeed. Retries on UNAVAILABLE (code 14), which a member returns while it has no
    /// leader.
    pub async fn call<A: Message + Default>(&self, path: &str, request: &impl Message) -> A {
        let mut refused = Reply::default();
        let answered = tokio::time::timeout(TIMEOUT, async {
            loop {
                let reply = self.try_call(path, request).await;
                match reply.code() {
                    0 => return reply.message(),
                    14 => refused = reply,
                    _ => panic!("{path}: {reply:?}"),
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
        answered.await.unwrap_or_else(|_| panic!("{path}: {refused:?}"))
    }

    pub async fn try_call(&self, path: &str, request: &impl Message) -> Reply {
        let metadata = [("token", self.token.as_str())];
        let metadata = if self.token.is_empty() { &metadata[..0] } else { &metadata[..] };
        self.client.call_with(path, metadata, frame(&request.encode_to_vec())).await
    }

    pub async fn put(&self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>, lease: i64) {
        let (key, value) = (key.into().into(), value.into().into());
        let request = pb::PutRequest { key, value, lease, ..Default::default() };
        let _: pb::PutResponse = self.call("/etcdserverpb.KV/Put", &request).await;
    }

    /// Returns the current revision, from a linearizable read.
    pub async fn revision(&self) -> i64 {
        let request = pb::RangeRequest { key: "a".into(), count_only: true, ..Default::default() };
        let range: pb::RangeResponse = self.call("/etcdserverpb.KV/Range", &request).await;
        range.header.expect("a header").revision
    }
}
