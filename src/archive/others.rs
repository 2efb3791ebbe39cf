//! Finds the uploads of other writers beyond a leader's own. They are those of a successor, or of a copy of its data.

use std::collections::BTreeSet;
use std::io;

use super::Bucket;
use super::names::{self, Name};

#[derive(Default)]
pub(crate) struct Others {
    pub writers: BTreeSet<u32>,
    pub segments: u64,
}

/// Lists the segments that end after `index`.
pub(super) fn find(bucket: &mut dyn Bucket, timeline: u64, index: u64) -> io::Result<Others> {
    let (folder, mut others) = (names::entries_folder(timeline), Others::default());
    bucket.list(&folder, &format!("{folder}/{:020}", index + 1), &mut |text, bytes| {
        if let Some(Name::Segment(name)) = Name::parse(text, bytes) {
            others.writers.insert(name.writer);
            others.segments += 1;
        }
    })?;
    Ok(others)
}
