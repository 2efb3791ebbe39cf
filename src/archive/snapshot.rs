//! A snapshot: an object with an etcd backup of the whole state.
//!
//! A manifest precedes the backup, in a frame that zstd skips. So `age -d` and `zstd -d` give a file that etcd's tools
//! restore.

use std::io::{self, BufRead, Read, Write};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::codec::{Encoder, damaged};
use super::header;
use super::names::SnapshotName;
use super::{Bucket, Settings};
use crate::apply::Applier;
use crate::apply::export::{Export, Item, Versions};
use crate::apply::replay::Rules;
use crate::apply::terms::Terms;
use crate::bbolt::{Leaves, Planner};
use crate::mvcc::{HashKv, MvccError, Reader, Revisions};
use crate::store::ReadView;

/// Bytes of the store that one job reads. It holds a read guard meanwhile, which should be short-lived.
const STEP_BYTES: usize = 2 << 20;
/// Changes that one job hashes, unless they are large.
const STEP_CHANGES: usize = 20_000;
/// S3 allows 10,000 parts. The rest is a margin for data that does not compress.
const PARTS_MAX: u64 = 9_000;
const SHA_BYTES: u64 = 32;

/// What a snapshot records besides the backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    name: String,
    /// The length of the backup, with its SHA-256.
    bytes: u64,
    pub(super) term: u64,
    pub(super) hash_kv: u32,
    pub(super) hash_users: u32,
    pub(super) rules: Rules,
    /// They show whether this snapshot continues the entries before a gap.
    #[serde(default)]
    pub(super) terms: Terms,
    /// The Unix time at which the uploader applied the last write, if that is after the time in the name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) written_ms: Option<u64>,
}

impl Manifest {
    /// Reads the manifest from the start of the decrypted object `name`.
    pub(super) fn read(name: &SnapshotName, object: &mut dyn BufRead) -> io::Result<Manifest> {
        let manifest: Manifest = header::read(object)?;
        let is_own = manifest.name == name.to_string();
        is_own.then_some(manifest).ok_or_else(|| damaged("it has the content of another object"))
    }

    /// Decompresses the backup that follows this manifest in `object`.
    pub(super) fn copy_backup(&self, object: impl BufRead, out: &mut dyn Write) -> io::Result<()> {
        // Ask for one byte more, so that the decoder reaches its checksum.
        let mut backup = zstd::Decoder::with_buffer(object)?.take(self.bytes.saturating_add(1));
        let is_whole = io::copy(&mut backup, out)? == self.bytes;
        is_whole
            .then_some(())
            .ok_or_else(|| damaged("it has another length than its manifest says"))
    }
}

/// Makes and uploads a snapshot in steps. It reads one version of the store three times: for the hash, for the layout of
/// the file, and for its content.
pub(crate) struct SnapshotWriter {
    pub name: SnapshotName,
    manifest: Manifest,
    export: Export,
    stage: Stage,
    /// Bytes of the backup that were read from the store and are not compressed yet.
    ready: Vec<u8>,
    upload: Option<Upload>,
}

enum Stage {
    Hashing(HashKv),
    Planning(Box<Planner>),
    Reading(Leaves),
    Read,
}

struct Upload {
    encoder: Encoder,
    sha: Sha256,
    has_parts: bool,
}

impl SnapshotWriter {
    /// Begins a snapshot of the current state. The store must have no uncommitted changes.
    pub fn begin(applier: &mut Applier, name: SnapshotName) -> Result<SnapshotWriter, MvccError> {
        let manifest = Manifest {
            name: name.to_string(),
            bytes: 0,
            term: applier.applied_term(),
            hash_kv: 0,
            hash_users: applier.users()?.hash,
            rules: applier.rules()?,
            terms: applier.terms().clone(),
            written_ms: None,
        };
        let stage = Stage::Hashing(HashKv::begin(&applier.mvcc.reader(applier.store.view()), 0)?);
        let (cluster, downgrade) = (applier.cluster_version.clone(), applier.downgrade.clone());
        let export = Export::begin(applier, Versions { cluster, downgrade });
        Ok(SnapshotWriter { name, manifest, export, stage, ready: Vec::new(), upload: None })
    }

    /// Sets the Unix times of the snapshot and of its last write. Call it before the first step.
    pub fn date(&mut self, ms: u64, written_ms: u64) {
        self.name.ms = ms;
        self.manifest.name = self.name.to_string();
        self.manifest.written_ms = (written_ms > ms).then_some(written_ms);
    }

    /// The version of the store that [`SnapshotWriter::read`] needs.
    pub fn read_view(&self) -> (ReadView, Revisions) {
        self.export.read_view()
    }

    /// Reads the next part of the store.
    pub(super) fn read(&mut self, reader: &Reader<'_>) -> Result<(), MvccError> {
        let (view, ready) = (reader.view(), &mut self.ready);
        match &mut self.stage {
            Stage::Hashing(hash) => {
                if let Some(value) = hash.step(reader, STEP_CHANGES)? {
                    self.manifest.hash_kv = value.hash;
                    self.stage = Stage::Planning(Box::default());
                }
            }
            Stage::Planning(planner) => {
                let more = self.export.step_in(view, STEP_BYTES, &mut |item| match item {
                    Item::Bucket(name) => planner.bucket(name),
                    Item::Entry(key, value) => planner.entry(key, value.len()),
                })?;
                if !more {
                    let plan = std::mem::take(planner).finish();
                    self.export.rewind();
                    self.manifest.bytes = plan.bytes + SHA_BYTES;
                    self.stage = Stage::Reading(Leaves::new(&plan));
                    *ready = plan.head;
                }
            }
            Stage::Reading(leaves) => {
                let more = self.export.step_in(view, STEP_BYTES, &mut |item| match item {
                    Item::Bucket(_) => leaves.bucket(ready),
                    Item::Entry(key, value) => leaves.entry(key, value, ready),
                })?;
                if !more {
                    leaves.finish(ready);
                    self.stage = Stage::Read;
                }
            }
            Stage::Read => {}
        }
        Ok(())
    }

    /// Reads the whole snapshot, and returns it uncompressed. Calls `between_passes` before the last pass over the store.
    #[cfg(test)]
    pub(crate) fn read_whole(
        &mut self,
        guarded: &crate::mvcc::GuardedReader,
        between_passes: &dyn Fn(),
    ) -> Result<Vec<u8>, MvccError> {
        while !matches!(self.stage, Stage::Reading(_)) {
            self.read(&guarded.reader())?;
        }
        between_passes();
        while !matches!(self.stage, Stage::Read) {
            self.read(&guarded.reader())?;
        }
        Ok(std::mem::take(&mut self.ready))
    }

    /// Compresses what was read, and uploads the parts that are full. Returns true once the object is complete.
    pub(super) fn send(
        &mut self,
        bucket: &mut dyn Bucket,
        settings: &Settings,
    ) -> io::Result<bool> {
        if matches!(self.stage, Stage::Hashing(_) | Stage::Planning(_)) {
            return Ok(false);
        }
        let mut upload = match self.upload.take() {
            Some(upload) => upload,
            None => {
                let encoder = Encoder::new(&settings.recipients, &header::encode(&self.manifest)?)?;
                Upload { encoder, sha: Sha256::new(), has_parts: false }
            }
        };
        upload.sha.update(&self.ready);
        upload.encoder.write(&self.ready, bucket)?;
        self.ready.clear();
        // Some stores require all parts but the last to have the same size.
        let part_bytes = settings.part_bytes.max((self.manifest.bytes / PARTS_MAX) as usize);
        let name = &self.manifest.name;
        while let Some(part) = upload.encoder.take(part_bytes) {
            self.name.bytes += part.len() as u64;
            upload.has_parts = true;
            bucket.put_part(name, part, false)?;
        }
        if !matches!(self.stage, Stage::Read) {
            self.upload = Some(upload);
            return Ok(false);
        }
        upload.encoder.write(&upload.sha.finalize(), bucket)?;
        let mut rest = upload.encoder.finish()?;
        self.name.bytes += rest.len() as u64;
        if !upload.has_parts {
            return bucket.put(name, rest).map(|()| true);
        }
        while !rest.is_empty() {
            let part = rest.split_to(part_bytes.min(rest.len()));
            bucket.put_part(name, part, rest.is_empty())?;
        }
        Ok(true)
    }
}
