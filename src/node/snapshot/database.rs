//! Produces a snapshot for an etcd member: a bbolt file, which etcd uses as its database.
//!
//! The read view is scanned twice, in slices: first to plan the file's layout and length, then to produce its bytes.

use bytes::BytesMut;

use crate::apply::Applier;
use crate::apply::export::{Export, Item, Versions};
use crate::bbolt::{Leaves, Planner};
use crate::mvcc::MvccError;
use crate::store::{Corruption, Store};

pub struct Database {
    export: Export,
    stage: Stage,
    /// Bytes of the bbolt file that were produced but not yet returned by `read`.
    ready: Vec<u8>,
}

enum Stage {
    Planning(Box<Planner>),
    Producing(Leaves),
    Done,
}

impl Database {
    /// Begins to export the current state of the store as a bbolt file. Later writes do not affect the export. The
    /// store must have no uncommitted changes.
    pub fn begin(applier: &mut Applier) -> Database {
        let versions = Versions {
            cluster: applier.cluster_version.clone(),
            downgrade: applier.downgrade.clone(),
        };
        let export = Export::begin(applier, versions);
        Database { export, stage: Stage::Planning(Box::default()), ready: Vec::new() }
    }

    /// Continues to compute the page layout of the bbolt file, for about `budget` more bytes of store data. Returns the
    /// file's length once the layout is complete, and `None` before.
    pub fn plan(&mut self, store: &Store, budget: usize) -> Result<Option<u64>, Corruption> {
        let Stage::Planning(planner) = &mut self.stage else { return Ok(None) };
        let step = self.export.step(store, budget, &mut |item| match item {
            Item::Bucket(name) => planner.bucket(name),
            Item::Entry(key, value) => planner.entry(key, value.len()),
        });
        if step.map_err(MvccError::into_corruption)? {
            return Ok(None);
        }
        let plan = std::mem::take(planner).finish();
        self.stage = Stage::Producing(Leaves::new(&plan));
        self.export.rewind();
        // The file begins with the pages that the plan has produced. The second scan adds the leaves.
        self.ready = plan.head;
        Ok(Some(plan.bytes))
    }

    /// Whether the layout of the bbolt file has been computed, so that its length is known and `read` can be called.
    pub fn is_planned(&self) -> bool {
        !matches!(self.stage, Stage::Planning(_))
    }

    pub fn is_done(&self) -> bool {
        matches!(self.stage, Stage::Done) && self.ready.is_empty()
    }

    /// Appends the next `bytes` bytes of the file to `out`, or fewer at the end of the file.
    pub fn read(
        &mut self,
        store: &Store,
        bytes: usize,
        out: &mut BytesMut,
    ) -> Result<(), Corruption> {
        let ready = &mut self.ready;
        while let Stage::Producing(leaves) = &mut self.stage
            && ready.len() < bytes
        {
            let more = self.export.step(store, bytes, &mut |item| match item {
                Item::Bucket(_) => leaves.bucket(ready),
                Item::Entry(key, value) => leaves.entry(key, value, ready),
            });
            if !more.map_err(MvccError::into_corruption)? {
                leaves.finish(ready);
                self.stage = Stage::Done;
            }
        }
        // The export stops only between entries, so it may have produced more than was asked for.
        let count = ready.len().min(bytes);
        out.extend_from_slice(&ready[..count]);
        ready.drain(..count);
        Ok(())
    }
}
