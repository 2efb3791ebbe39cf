//! Sums and the order of the rows of `ringdpb.Inspect/Top`, which servers and clients both need.

use std::cmp::Reverse;

use super::ringdpb::top_request::Order;
use super::ringdpb::{Load, TopRequest};

const LIMIT_DEFAULT: usize = 20;
const LIMIT_MAX: usize = 1_000;

impl Load {
    /// Adds the numbers of `other`.
    pub(crate) fn add(&mut self, other: &Load) {
        self.max_ms = self.max_ms.max(other.max_ms);
        for (own, other) in [
            (&mut self.requests, other.requests),
            (&mut self.received_bytes, other.received_bytes),
            (&mut self.sent_bytes, other.sent_bytes),
            (&mut self.finished, other.finished),
            (&mut self.total_ms, other.total_ms),
            (&mut self.errors, other.errors),
        ] {
            *own = own.saturating_add(other);
        }
    }

    /// The mean latency, in the unit of `total_ms`.
    pub(crate) fn mean(&self) -> f64 {
        self.total_ms as f64 / self.finished.max(1) as f64
    }
}

impl TopRequest {
    pub(crate) fn rows_max(&self) -> usize {
        if self.limit == 0 { LIMIT_DEFAULT } else { LIMIT_MAX.min(self.limit as usize) }
    }

    /// Returns the first rows in the requested order.
    pub(crate) fn best(&self, rows: impl Iterator<Item = Load>) -> Vec<Load> {
        let mut rows: Vec<Load> = rows.collect();
        rows.sort_by_key(|row| {
            let bytes = row.received_bytes.saturating_add(row.sent_bytes);
            Reverse(match self.order() {
                Order::Requests => (row.requests, bytes),
                Order::Bytes => (bytes, row.requests),
                Order::Latency => ((row.mean() * 1e3) as u64, row.requests),
            })
        });
        rows.truncate(self.rows_max());
        rows
    }
}
