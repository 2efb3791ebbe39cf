//! The JSON that the page asks for. A failure is an object with the field `error`. Keys are escaped in both directions.

use std::sync::Mutex;
use std::time::Instant;

use bytes::Bytes;
use serde_json::{Value, json};

use super::members::Members;
use crate::client::Method;
use crate::ctl::args::{Global, prefix_range};
use crate::ctl::failure::{EXIT_ERROR, Failure};
use crate::proto::etcdserverpb as pb;
use crate::proto::ringdpb::{HistoryRequest, UsageRequest};
use crate::shell::client::Client;
use crate::shell::client::error::Error;
use crate::shell::commands::ctl::{Context, failure, inspect};
use crate::shell::runtime::mailbox::lock;
use crate::text;

const KEYS_AT_A_TIME: i64 = 100;
const VERSIONS_AT_A_TIME: u32 = 20;
const TREEMAP_ROWS: u32 = 300;

/// Each part has its own client, so that a long scan does not stop the plots.
pub struct Api {
    global: Global,
    members: Mutex<Members>,
    scans: Mutex<Client>,
    keys: Mutex<Client>,
}

impl Api {
    /// Fails if no endpoint can be reached, or the login is refused.
    pub fn new(mut context: Context) -> Result<Api, Failure> {
        let until = context.until();
        context.client.token(until).map_err(|error| failure(EXIT_ERROR, &error))?;
        let client = || Mutex::new(Client::new(context.client.settings().clone()));
        let (global, scans, keys) = (context.global.clone(), client(), client());
        Ok(Api { global, scans, keys, members: Mutex::new(Members::new(context)) })
    }

    pub fn respond(&self, name: &str, query: &str) -> Option<Value> {
        let value = |wanted| {
            url::form_urlencoded::parse(query.as_bytes())
                .find(|(name, _)| name == wanted)
                .unwrap_or_default()
                .1
        };
        let key = |wanted| Bytes::from(text::unescape(value(wanted).as_bytes()));
        let result = match name {
            "overview" => Ok(lock(&self.members).overview(value("order").parse().unwrap_or(0))),
            "usage" => {
                let request = UsageRequest {
                    prefix: key("prefix"),
                    depth: value("depth").parse().unwrap_or(1),
                    limit: TREEMAP_ROWS,
                };
                inspect::fetch_usage(&mut lock(&self.scans), &self.global, &request)
                    .map(|it| json!(it))
            }
            "keys" => self.keys(&key("prefix"), &key("after")),
            "history" => {
                let request = HistoryRequest {
                    key: key("key"),
                    revision: value("revision").parse().unwrap_or(0),
                    limit: VERSIONS_AT_A_TIME,
                };
                inspect::fetch_history(&mut lock(&self.keys), &self.global, &request)
                    .map(|it| json!(it))
            }
            _ => return None,
        };
        Some(result.unwrap_or_else(|error| json!({ "error": inspect::describe(&error) })))
    }

    fn keys(&self, prefix: &[u8], after: &[u8]) -> Result<Value, Error> {
        let (start, range_end) = prefix_range(prefix);
        let key = if after.is_empty() { start } else { [after, b"\0"].concat().into() };
        let request = pb::RangeRequest {
            key,
            range_end,
            limit: KEYS_AT_A_TIME,
            keys_only: true,
            serializable: true,
            ..Default::default()
        };
        let until = Instant::now() + self.global.command_timeout();
        let page: pb::RangeResponse = lock(&self.keys).call(Method::Range, &request, until)?;
        let keys = page.kvs.iter().map(|kv| json!({ "name": text::escape(&kv.key), "revision": kv.mod_revision, "version": kv.version }));
        Ok(json!({ "keys": Vec::from_iter(keys), "count": page.count, "more": page.more }))
    }
}
