//! The requests of the last seconds by prefix, by client and by method.
//!
//! Each row of the tables belongs to one user, so that a user without the root role can be shown only their own.

use std::collections::BTreeMap;
use std::hash::Hasher;
use std::rc::Rc;

use rustc_hash::FxHasher;

use super::client::Client;
use super::table::{Load, Row, Table, WINDOWS};
use crate::proto::ringdpb::{self, TopRequest, TopResponse};
use crate::rpc::method::{METHODS, Method};
use crate::usage;

const WINDOW_MS: u64 = 2_000;
const PREFIX_ROWS: usize = 2_048;
const CLIENT_ROWS: usize = 1_024;
/// The levels of a prefix end within this many bytes.
const PREFIX_BYTES_MAX: usize = 256;

/// The rows of a request.
#[derive(Clone, Copy, Debug)]
pub struct Tag {
    prefix: Row,
    client: Row,
}

impl Tag {
    pub const NONE: Tag = Tag { prefix: Row::NONE, client: Row::NONE };

    /// The rows for a stream, whose watchers may have different prefixes.
    pub fn of_client(self) -> Tag {
        Tag { prefix: Row::NONE, ..self }
    }
}

pub struct Statistics {
    /// Rows of a user's hash and a prefix.
    prefixes: Table<(u64, Vec<u8>)>,
    clients: Table<Option<(Rc<Client>, Method)>>,
    /// For each window, the load of each method. These sums are complete.
    methods: [Vec<Load>; WINDOWS],
    started_ms: u64,
    /// The end of the current window.
    until_ms: u64,
}

impl Statistics {
    pub fn new(now_ms: u64) -> Statistics {
        Statistics {
            prefixes: Table::new(PREFIX_ROWS),
            clients: Table::new(CLIENT_ROWS),
            methods: std::array::from_fn(|_| vec![Load::default(); METHODS.len()]),
            started_ms: now_ms,
            until_ms: now_ms + WINDOW_MS,
        }
    }

    #[inline]
    fn advance(&mut self, now_ms: u64) {
        if now_ms < self.until_ms {
            return;
        }
        let windows = 1 + (now_ms - self.until_ms) / WINDOW_MS;
        self.until_ms += windows * WINDOW_MS;
        for _ in 0..windows.min(WINDOWS as u64) {
            self.prefixes.advance();
            self.clients.advance();
            self.methods.rotate_right(1);
            self.methods[0].fill(Load::default());
        }
    }

    #[inline]
    fn count(&mut self, method: Method, tag: Tag, sent_bytes: usize, add: impl Fn(&mut Load)) {
        add(&mut self.methods[0][method as usize]);
        self.prefixes.load(tag.prefix, sent_bytes).map(&add);
        self.clients.load(tag.client, sent_bytes).map(&add);
    }

    /// Counts a request. `scope` is the start that its keys share.
    #[inline]
    pub fn request(
        &mut self,
        now_ms: u64,
        method: Method,
        client: &Rc<Client>,
        scope: Option<&[u8]>,
        bytes: usize,
    ) -> Tag {
        self.advance(now_ms);
        let prefix = scope.map_or(Row::NONE, |scope| {
            let prefix = usage::prefix_of(
                &scope[..scope.len().min(PREFIX_BYTES_MAX)],
                0,
                usage::DEPTH_DEFAULT,
            );
            let mut hasher = FxHasher::with_seed(client.user_hash as usize);
            hasher.write(prefix);
            self.prefixes.find(hasher.finish(), bytes, |(user, name)| {
                *user = client.user_hash;
                prefix.clone_into(name);
            })
        });
        let hash = client.hash.wrapping_add(method as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let client = self.clients.find(hash, bytes, |name| *name = Some((client.clone(), method)));
        let tag = Tag { prefix, client };
        self.count(method, tag, 0, |load| {
            load.requests = load.requests.wrapping_add(1);
            load.received_bytes += bytes as u64;
        });
        tag
    }

    /// Counts the end of a call. `sent_bytes` is `None` after an error.
    #[inline]
    pub fn response(
        &mut self,
        now_ms: u64,
        method: Method,
        tag: Tag,
        took_us: Option<u64>,
        sent_bytes: Option<usize>,
    ) {
        self.advance(now_ms);
        let (us, bytes) = (took_us.unwrap_or(0), sent_bytes.unwrap_or(0));
        self.count(method, tag, bytes, |load| {
            load.finished = load.finished.wrapping_add(took_us.is_some().into());
            load.errors = load.errors.wrapping_add(sent_bytes.is_none().into());
            load.total_us += us;
            load.max_us = load.max_us.max(us.try_into().unwrap_or(u32::MAX));
            load.sent_bytes += bytes as u64;
        });
    }

    #[inline]
    pub fn sent(&mut self, now_ms: u64, method: Method, tag: Tag, bytes: usize) {
        self.advance(now_ms);
        self.count(method, tag, bytes, |load| load.sent_bytes += bytes as u64);
    }

    /// Returns the lists, with microseconds in the place of milliseconds. With `only_user`, the hash of a user, they have only that user's requests.
    pub fn top(
        &mut self,
        now_ms: u64,
        request: &TopRequest,
        only_user: Option<u64>,
    ) -> TopResponse {
        self.advance(now_ms);
        let complete =
            (u64::from(request.seconds) * 1_000).div_ceil(WINDOW_MS).clamp(1, WINDOWS as u64 - 1);
        let (windows, is_shown) =
            (complete as usize + 1, |user| only_user.is_none_or(|only| only == user));
        let since_ms =
            self.until_ms.saturating_sub((complete + 1) * WINDOW_MS).max(self.started_ms);
        let (mut prefixes, mut clients, mut methods) =
            (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        for ((_, name), load) in
            self.prefixes.rows(windows).filter(|((user, _), _)| is_shown(*user))
        {
            let row = || ringdpb::Load { name: name.clone().into(), ..Default::default() };
            prefixes.entry(name).or_insert_with(row).add(&load);
        }
        let of_method =
            |at: usize| ringdpb::Load { name: METHODS[at].name.into(), ..Default::default() };
        for (name, load) in self.clients.rows(windows) {
            let Some((client, method)) = name.as_ref().filter(|(it, _)| is_shown(it.user_hash))
            else {
                continue;
            };
            let row =
                || ringdpb::Load { client: Some(client.describe(false)), ..Default::default() };
            clients.entry(client.hash).or_insert_with(row).add(&load);
            methods
                .entry(*method as usize)
                .or_insert_with(|| of_method(*method as usize))
                .add(&load);
        }
        for at in (0..METHODS.len()).filter(|_| only_user.is_none()) {
            let mut row = of_method(at);
            self.methods[..windows].iter().for_each(|loads| loads[at].add_to(&mut row));
            if row != of_method(at) {
                methods.insert(at, row);
            }
        }
        let mut total = ringdpb::Load::default();
        methods.values().for_each(|load| total.add(load));
        TopResponse {
            period_ms: now_ms.saturating_sub(since_ms).max(1),
            total: Some(total),
            prefixes: request.best(prefixes.into_values()),
            clients: request.best(clients.into_values()),
            methods: request.best(methods.into_values()),
            ..TopResponse::default()
        }
    }
}
