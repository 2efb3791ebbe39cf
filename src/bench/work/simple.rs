//! Simple workloads over a key space: puts, reads, transactions, and reads mixed with puts.

use super::super::options::Options;
use super::super::wire;
use super::keys::{self, KeySpace, Prefill, Values};
use super::{Request, RequestContext, SlotId, Via, Workload};
use crate::client::{Method, Want};

/// The state that the put, range, txn, mixed and watch workloads all need: generators for keys and values, and the
/// progress of writing the initial keys.
pub struct KeyValues {
    pub keys: KeySpace,
    pub values: Values,
    prefill: Prefill,
    /// The most recently picked key.
    pub key: Vec<u8>,
}

impl KeyValues {
    pub fn new(options: &Options) -> KeyValues {
        KeyValues {
            keys: KeySpace::new(options),
            values: Values::new(options.value_size),
            prefill: Prefill::new(options.prefill, options.key_size, options.value_size),
            key: Vec::new(),
        }
    }

    pub fn prepare(&mut self, draw: RequestContext<'_>) -> Option<Request> {
        self.prefill.next(draw, |number, random, out| {
            self.key.clear();
            self.keys.write(number, &mut self.key);
            keys::put_op(&self.key, self.values.draw(random), out);
        })
    }

    #[inline]
    pub fn draw_key(&mut self, draw: &mut RequestContext<'_>) -> u64 {
        let number = self.keys.draw(draw.random);
        self.set_key(number);
        number
    }

    fn set_key(&mut self, number: u64) {
        self.key.clear();
        self.keys.write(number, &mut self.key);
    }
}

fn unary(method: Method, operation: usize) -> Request {
    Request { via: Via::Unary(method), operation, want: Want::Nothing, tag: 0 }
}

pub struct Put(KeyValues);

impl Put {
    pub fn new(options: &Options) -> Put {
        Put(KeyValues::new(options))
    }
}

impl Workload for Put {
    fn operations(&self) -> &'static [&'static str] {
        &["put"]
    }

    fn prepare(&mut self, draw: RequestContext<'_>) -> Option<Request> {
        self.0.prepare(draw)
    }

    fn next(&mut self, _: SlotId, mut draw: RequestContext<'_>) -> Request {
        let Put(space) = self;
        space.draw_key(&mut draw);
        keys::put(&space.key, space.values.draw(draw.random), draw.message);
        unary(Method::Put, 0)
    }
}

/// The scope of a range request: one key, a list of keys, or the number of keys.
#[derive(Clone, Copy)]
enum Extent {
    Key,
    /// List up to this many keys from a start key. 0 lists all keys.
    List(u64),
    Count,
}

pub struct Range {
    space: KeyValues,
    extent: Extent,
    is_serializable: bool,
    is_keys_only: bool,
    is_stream: bool,
}

impl Range {
    pub fn new(options: &Options) -> Range {
        let extent = match options.limit {
            _ if options.count_only => Extent::Count,
            Some(limit) => Extent::List(limit),
            None => Extent::Key,
        };
        Range {
            space: KeyValues::new(options),
            extent,
            is_serializable: options.serializable,
            is_keys_only: options.keys_only,
            is_stream: options.range_stream,
        }
    }
}

impl Workload for Range {
    fn operations(&self) -> &'static [&'static str] {
        match self.extent {
            Extent::Key => &["get"],
            Extent::List(_) => &["list"],
            Extent::Count => &["count"],
        }
    }

    fn prepare(&mut self, draw: RequestContext<'_>) -> Option<Request> {
        self.space.prepare(draw)
    }

    /// Encodes the next `RangeRequest`. Protobuf field numbers: `key` = 1, `range_end` = 2, `limit` = 3,
    /// `serializable` = 7, `keys_only` = 8, `count_only` = 9.
    fn next(&mut self, _: SlotId, mut draw: RequestContext<'_>) -> Request {
        match self.extent {
            // Start at the first key, so that the range covers the whole key space.
            Extent::List(0) | Extent::Count => self.space.set_key(0),
            Extent::Key | Extent::List(_) => {
                self.space.draw_key(&mut draw);
            }
        }
        let out = draw.message;
        wire::bytes(1, &self.space.key, out);
        if !matches!(self.extent, Extent::Key) {
            wire::bytes(2, &self.space.keys.end(), out);
        }
        if let Extent::List(limit) = self.extent {
            wire::number(3, limit as i64, out);
        }
        wire::flag(7, self.is_serializable, out);
        wire::flag(8, self.is_keys_only, out);
        wire::flag(9, matches!(self.extent, Extent::Count), out);
        unary(if self.is_stream { Method::RangeStream } else { Method::Range }, 0)
    }
}

pub struct Txn {
    space: KeyValues,
    ops: u64,
}

impl Txn {
    pub fn new(options: &Options) -> Txn {
        Txn { space: KeyValues::new(options), ops: options.ops() }
    }
}

impl Workload for Txn {
    fn operations(&self) -> &'static [&'static str] {
        &["txn"]
    }

    fn prepare(&mut self, draw: RequestContext<'_>) -> Option<Request> {
        self.space.prepare(draw)
    }

    /// Encodes a transaction of several puts. Their keys are consecutive instead of random, because a transaction must
    /// not put a key twice.
    fn next(&mut self, _: SlotId, mut draw: RequestContext<'_>) -> Request {
        let mut number = self.space.draw_key(&mut draw);
        for _ in 0..self.ops {
            self.space.set_key(number);
            keys::put_op(&self.space.key, self.space.values.draw(draw.random), draw.message);
            number = self.space.keys.after(number);
        }
        unary(Method::Txn, 0)
    }
}

pub struct Mixed {
    space: KeyValues,
    read_percent: u64,
    is_serializable: bool,
}

impl Mixed {
    pub fn new(options: &Options) -> Mixed {
        Mixed {
            space: KeyValues::new(options),
            read_percent: options.read_percent,
            is_serializable: options.serializable,
        }
    }
}

impl Workload for Mixed {
    fn operations(&self) -> &'static [&'static str] {
        &["get", "put"]
    }

    fn prepare(&mut self, draw: RequestContext<'_>) -> Option<Request> {
        self.space.prepare(draw)
    }

    fn next(&mut self, _: SlotId, mut draw: RequestContext<'_>) -> Request {
        let is_read = draw.random.below(100) < self.read_percent;
        self.space.draw_key(&mut draw);
        if is_read {
            wire::bytes(1, &self.space.key, draw.message);
            wire::flag(7, self.is_serializable, draw.message);
            return unary(Method::Range, 0);
        }
        keys::put(&self.space.key, self.space.values.draw(draw.random), draw.message);
        unary(Method::Put, 1)
    }
}
