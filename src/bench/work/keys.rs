//! Generates keys and values, and the puts that fill the key space before the load.

use super::super::limits::{PREFILL_BYTES_PER_TXN, PREFILL_KEYS_PER_TXN};
use super::super::options::Options;
use super::super::random::Random;
use super::super::wire;
use super::{Request, RequestContext, Via};
use crate::client::{Method, Want};
use crate::proto::prefix_end;

/// The keys that a benchmark uses. Each key is a common prefix followed by a decimal number of fixed width.
#[derive(Clone, Debug)]
pub struct KeySpace {
    prefix: Vec<u8>,
    digits: usize,
    count: u64,
    is_sequential: bool,
    next: u64,
}

impl KeySpace {
    pub fn new(options: &Options) -> KeySpace {
        KeySpace {
            prefix: options.prefix.as_bytes().to_vec(),
            digits: options.key_size - options.prefix.len(),
            count: options.keys(),
            is_sequential: options.sequential,
            next: 0,
        }
    }

    /// Picks the number of the next key, sequentially or at random.
    #[inline]
    pub fn draw(&mut self, random: &mut Random) -> u64 {
        if !self.is_sequential {
            return random.below(self.count);
        }
        let number = self.next;
        self.next = (number + 1) % self.count;
        number
    }

    pub fn after(&self, number: u64) -> u64 {
        (number + 1) % self.count
    }

    #[inline]
    pub fn write(&self, number: u64, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.prefix);
        decimal(number, self.digits, out);
    }

    pub fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Returns the `range_end` of a range request that covers all of the benchmark's keys, which share one prefix.
    pub fn end(&self) -> Vec<u8> {
        prefix_end(&self.prefix).into()
    }
}

/// Appends `number` in decimal, padded with leading zeros to `digits`.
#[inline]
pub fn decimal(mut number: u64, digits: usize, out: &mut Vec<u8>) {
    let start = out.len();
    out.resize(start + digits, b'0');
    for digit in out[start..].iter_mut().rev() {
        if number == 0 {
            break;
        }
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
}

/// Generates values that do not compress. Each value consists of new random bytes, so it also has nothing in common with
/// earlier values of its key.
#[derive(Clone, Debug)]
pub struct Values {
    /// The most recent value, rounded up to whole words.
    words: Vec<[u8; 8]>,
    size: usize,
}

impl Values {
    pub fn new(size: usize) -> Values {
        Values { words: vec![[0; 8]; size.div_ceil(8)], size }
    }

    pub fn size(&self) -> usize {
        self.size
    }

    #[inline]
    pub fn draw(&mut self, random: &mut Random) -> &[u8] {
        // The value has its own generator, so that its size does not affect which keys are chosen.
        let mut random = Random::new(random.next());
        self.words.fill_with(|| random.next().to_le_bytes());
        &self.words.as_flattened()[..self.size]
    }
}

/// Encodes a `PutRequest`. Protobuf field numbers: `key` = 1, `value` = 2.
#[inline]
pub fn put(key: &[u8], value: &[u8], out: &mut Vec<u8>) {
    wire::bytes(1, key, out);
    wire::bytes(2, value, out);
}

/// Generates the transactions that create the keys before the measurement starts. They put the keys in order, many per
/// transaction.
#[derive(Clone, Debug)]
pub struct Prefill {
    next: u64,
    end: u64,
    per_txn: u64,
}

impl Prefill {
    pub fn new(count: u64, key_bytes: usize, value_bytes: usize) -> Prefill {
        // 16 bytes allow for the tags and lengths of each put.
        let fit = PREFILL_BYTES_PER_TXN / (key_bytes + value_bytes + 16);
        Prefill { next: 0, end: count, per_txn: (fit as u64).clamp(1, PREFILL_KEYS_PER_TXN) }
    }

    /// Encodes the next transaction that creates initial keys for the benchmark. Returns `None` once all keys are
    /// written. The `tag` field of the returned request holds the index of the transaction's first key.
    ///
    /// `write_put` gets the index of a key, and appends the put of that key with [`put_op`].
    pub fn next(
        &mut self,
        draw: RequestContext<'_>,
        mut write_put: impl FnMut(u64, &mut Random, &mut Vec<u8>),
    ) -> Option<Request> {
        let first = self.next;
        self.next = self.end.min(first + self.per_txn);
        if first == self.next {
            return None;
        }
        for number in first..self.next {
            write_put(number, draw.random, draw.message);
        }
        let via = Via::Unary(Method::Txn);
        Some(Request { via, operation: 0, want: Want::Nothing, tag: first })
    }

    pub fn per_txn(&self) -> u64 {
        self.per_txn
    }
}

/// Appends a put to the success branch of an encoded `TxnRequest`. Protobuf field numbers: `TxnRequest.success` = 2,
/// `RequestOp.request_put` = 2.
pub fn put_op(key: &[u8], value: &[u8], out: &mut Vec<u8>) {
    wire::nested(2, out, |out| wire::nested(2, out, |out| put(key, value, out)));
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::proto::etcdserverpb as pb;

    #[test]
    fn key_numbers_are_padded_with_leading_zeros() {
        let shown = |number, digits| {
            let mut out = b"k".to_vec();
            decimal(number, digits, &mut out);
            String::from_utf8(out).unwrap()
        };
        assert_eq!(shown(0, 3), "k000");
        assert_eq!(shown(42, 5), "k00042");
        assert_eq!(shown(u64::MAX, 20), "k18446744073709551615");
    }

    #[test]
    fn values_share_no_bytes_that_compression_could_use() {
        let (mut values, mut random) = (Values::new(9_001), Random::new(1));
        let mut seen = std::collections::BTreeSet::new();
        for _ in 0..10 {
            let value = values.draw(&mut random);
            assert_eq!(value.len(), 9_001);
            assert!(value.windows(6).all(|window| seen.insert(window.to_vec())));
        }
    }

    #[test]
    fn prefill_puts_every_key_once_within_etcd_request_limits() {
        for (count, value_bytes, txns) in [(0u64, 10, 0), (1, 10, 1), (250, 10, 3), (7, 1 << 20, 7)]
        {
            let mut values = Values::new(value_bytes);
            let mut prefill = Prefill::new(count, 16, value_bytes);
            let mut keys = Vec::new();
            for nth in 0.. {
                let mut message = Vec::new();
                let mut random = Random::new(nth);
                let draw =
                    RequestContext { random: &mut random, start_ns: 0, message: &mut message };
                let request = prefill.next(draw, |number, random, out| {
                    put_op(format!("{number:04}").as_bytes(), values.draw(random), out);
                });
                if request.is_none() {
                    assert_eq!(nth, txns);
                    break;
                }
                for op in pb::TxnRequest::decode(&message[..]).unwrap().success {
                    let Some(pb::request_op::Request::RequestPut(put)) = op.request else {
                        panic!("not a put")
                    };
                    assert_eq!(put.value.len(), value_bytes);
                    keys.push(String::from_utf8(put.key.to_vec()).unwrap());
                }
            }
            let expected: Vec<_> = (0..count).map(|number| format!("{number:04}")).collect();
            assert_eq!(keys, expected);
        }
    }
}
