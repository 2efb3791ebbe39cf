//! Makes the asynchronous calls of the crate `object_store` blocking, on a runtime that belongs to the calling thread.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_lite::{StreamExt, stream};
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt};
use tokio::runtime::Runtime;

use super::Location;
use super::errors::{THROTTLED, UNTRUSTED, asks_for_checksum, describe};
use super::location::Opened;
use super::options::{Demands, Origin};
use super::panics::{self, Stops};
use super::prefetch::{self, Prefetch};
use super::responses::is_unconfirmed;
use super::staging;
use crate::archive::dates::{DatedBucket, Visitor};
use crate::archive::directory::DirectoryId;
use crate::archive::{Bucket, ROOT};

/// The pauses between the attempts of a read while the store limits the rate of requests.
const THROTTLED_PAUSES_S: [u64; 6] = [1, 2, 4, 8, 16, 32];

pub struct ObjectBucket {
    location: Location,
    /// Whether a missing directory is created.
    writes: bool,
    demands: Demands,
    /// `None` until the first call, and while the client cannot be built.
    client: Option<Client>,
    prefetch: Option<Prefetch>,
    /// The directory that the client writes to.
    directory_id: Option<DirectoryId>,
    /// The upload in parts that was lost when that directory changed.
    lost_upload: Option<Path>,
}

struct Client {
    /// The unfinished upload in parts. It is dropped before the runtime.
    upload: Option<(Path, Box<dyn MultipartUpload>)>,
    store: Arc<dyn ObjectStore>,
    endpoint_variable: Option<Origin>,
    runtime: Runtime,
}

impl ObjectBucket {
    pub fn for_reading(location: &Location) -> ObjectBucket {
        ObjectBucket {
            location: location.clone(),
            writes: false,
            demands: Demands::default(),
            client: None,
            prefetch: None,
            directory_id: None,
            lost_upload: None,
        }
    }

    pub(super) fn for_writing(location: &Location) -> ObjectBucket {
        ObjectBucket { writes: true, ..ObjectBucket::for_reading(location) }
    }

    /// Removes what crashed uploads have left in a directory, and returns the number of files.
    pub(crate) fn remove_staging_files(&self) -> usize {
        let root = self.location.directory().map(|it| it.join(ROOT));
        root.map_or(0, |root| staging::remove(&root, staging::ABANDONED_AFTER))
    }

    /// Announces the next calls of [`Bucket::get`], so that their requests run at the same time.
    pub(crate) fn expect(
        &mut self,
        parts: impl Iterator<Item = (String, Range<u64>)> + Send + Sync + 'static,
    ) {
        let start = || {
            let is_local = self.location.directory().is_some();
            let window = if is_local { prefetch::FILES_MAX } else { prefetch::REQUESTS_MAX };
            Prefetch::start(self.location.open(self.demands)?.store, window)
        };
        // After an error each part is read by itself, which reports it.
        self.prefetch = self.prefetch.take().or_else(|| panics::guard(Stops::Process, start).ok());
        let folder = self.location.folder.clone();
        if let Some(prefetch) = &mut self.prefetch {
            prefetch.plan(parts.map(move |(name, range)| (below(&folder, &name), range)));
        }
    }

    /// Repeats `read` for about a minute if the store limits the rate of requests.
    pub(crate) fn while_throttled<T>(
        &mut self,
        read: impl Fn(&mut ObjectBucket) -> io::Result<T>,
    ) -> io::Result<T> {
        for seconds in THROTTLED_PAUSES_S {
            match read(self) {
                Err(error) if error.kind() == THROTTLED => {
                    std::thread::sleep(std::time::Duration::from_secs(seconds))
                }
                result => return result,
            }
        }
        read(self)
    }

    /// Runs `work` with the client. Code of `object_store` runs only within this call.
    fn call<T>(&mut self, work: impl FnOnce(&mut Client) -> io::Result<T>) -> io::Result<T> {
        if self.writes {
            return self.location.clone().write_privately(|| self.run(work));
        }
        self.run(work)
    }

    fn run<T>(&mut self, work: impl FnOnce(&mut Client) -> io::Result<T>) -> io::Result<T> {
        // Only the threads of a running member open a bucket for writing.
        let stops = if self.writes { Stops::Thread } else { Stops::Process };
        let result = panics::guard(stops, || {
            let client = self.client()?;
            work(client).map_err(|error| match &client.endpoint_variable {
                Some(origin) => {
                    io::Error::new(error.kind(), format!("{error}; {origin} names the server"))
                }
                None => error,
            })
        });
        // The next client reads the trusted certificates again.
        if result.as_ref().is_err_and(|error| error.kind() == UNTRUSTED) {
            self.client.take_if(|client| client.upload.is_none());
        }
        result
    }

    /// Runs `work`. If it fails with an error that `is_cause` accepts, runs it again with other `demands`, and keeps those
    /// if that helps.
    fn adapt(
        &mut self,
        (demands, is_cause): (Demands, fn(&io::Error) -> bool),
        work: impl Fn(&mut Client) -> io::Result<()>,
    ) -> io::Result<()> {
        let result = self.call(&work);
        // A new client would take the next part of an unfinished upload for the first.
        let may_change =
            self.location.is_s3() && self.client.as_ref().is_none_or(|it| it.upload.is_none());
        match result {
            Err(error) if may_change && demands != self.demands && is_cause(&error) => {
                let before = std::mem::replace(&mut self.demands, demands);
                self.client = None;
                self.call(&work).inspect_err(|_| (self.demands, self.client) = (before, None))
            }
            result => result,
        }
    }

    /// Like [`ObjectBucket::call`], for the first request of an upload.
    fn begin_upload(&mut self, work: impl Fn(&mut Client) -> io::Result<()>) -> io::Result<()> {
        self.adapt((Demands { checksums: true, ..self.demands }, asks_for_checksum), work)
    }

    fn client(&mut self) -> io::Result<&mut Client> {
        let client = match self.client.take() {
            Some(client) => client,
            None => {
                let Opened { store, endpoint_variable } = self.location.open(self.demands)?;
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                Client { upload: None, store, endpoint_variable, runtime }
            }
        };
        Ok(self.client.insert(client))
    }

    fn path(&self, name: &str) -> Path {
        below(&self.location.folder, name)
    }
}

fn below(folder: &Path, name: &str) -> Path {
    name.split('/').fold(folder.clone(), Path::join)
}

impl DatedBucket for ObjectBucket {
    fn directory_id(&mut self) -> Option<DirectoryId> {
        let id = self.location.directory_id()?;
        let before = self.directory_id.replace(id).unwrap_or(id);
        // The client has resolved symbolic links only once, so another directory needs a new one.
        if let Some(Client { upload: Some((path, _)), .. }) = &self.client.take_if(|_| before != id)
        {
            self.lost_upload = Some(path.clone());
        }
        Some(id)
    }

    fn list_dated(&mut self, folder: &str, after: &str, visit: Visitor<'_>) -> io::Result<()> {
        let (folder, offset) = (self.path(folder), (!after.is_empty()).then(|| self.path(after)));
        let root = self.location.folder.to_string();
        self.call(|Client { store, runtime, .. }| {
            runtime.block_on(async {
                let mut objects = match &offset {
                    Some(offset) => store.list_with_offset(Some(&folder), offset),
                    None => store.list(Some(&folder)),
                };
                while let Some(object) = objects.try_next().await.map_err(describe)? {
                    let name = object.location.as_ref().strip_prefix(&root).unwrap_or_default();
                    let stored_ms = object.last_modified.timestamp_millis().try_into().ok();
                    visit(name.trim_start_matches('/'), object.size, stored_ms);
                }
                Ok(())
            })
        })
    }
}

impl Bucket for ObjectBucket {
    fn list(
        &mut self,
        folder: &str,
        after: &str,
        visit: &mut dyn FnMut(&str, u64),
    ) -> io::Result<()> {
        self.list_dated(folder, after, &mut |name, bytes, _| visit(name, bytes))
    }

    fn get(&mut self, name: &str, part: Range<u64>) -> io::Result<Bytes> {
        let wanted = (self.path(name), part);
        if let Some(content) = self.prefetch.as_mut().and_then(|it| it.take(&wanted)) {
            return Ok(content);
        }
        let (path, part) = wanted;
        self.while_throttled(|bucket| {
            bucket.call(|Client { store, runtime, .. }| {
                runtime.block_on(store.get_range(&path, part.clone())).map_err(describe)
            })
        })
    }

    fn put(&mut self, name: &str, content: Bytes) -> io::Result<()> {
        let path = self.path(name);
        self.begin_upload(|Client { store, runtime, .. }| {
            let is_stored = || {
                runtime
                    .block_on(store.get_range(&path, 0..content.len() as u64))
                    .is_ok_and(|it| it == content)
            };
            match runtime.block_on(store.put(&path, content.clone().into())) {
                Err(error) if is_unconfirmed(&error) && is_stored() => Ok(()),
                result => result.map(drop).map_err(describe),
            }
        })
    }

    fn put_part(&mut self, name: &str, part: Bytes, is_last: bool) -> io::Result<()> {
        let path = self.path(name);
        if self.lost_upload.take_if(|lost| *lost == path).is_some() {
            return Err(io::Error::other("the directory has changed during the upload"));
        }
        let unfinished = self.client.as_ref().and_then(|client| client.upload.as_ref());
        let is_first = unfinished.is_none_or(|(other, _)| *other != path);
        let work = |Client { store, runtime, upload: unfinished, .. }: &mut Client| {
            runtime.block_on(async {
                // Aborting only frees the parts. A rule of the bucket must do that after a crash anyway.
                if let Some((_, mut abandoned)) = unfinished.take_if(|(other, _)| *other != path) {
                    let _ = abandoned.abort().await;
                }
                let mut upload = match unfinished.take() {
                    Some((_, upload)) => upload,
                    None => store.put_multipart(&path).await.map_err(describe)?,
                };
                let mut result = upload.put_part(part.clone().into()).await;
                if result.is_ok() && is_last {
                    result = upload.complete().await.map(drop);
                }
                match result {
                    Err(_) => _ = upload.abort().await,
                    Ok(()) if !is_last => *unfinished = Some((path.clone(), upload)),
                    Ok(()) => {}
                }
                result.map_err(describe)
            })
        };
        // After an error, a second attempt would begin a new object with this part.
        if is_first { self.begin_upload(work) } else { self.call(work) }
    }

    fn give_way(&self) {
        // A thread that has the processor otherwise keeps it for milliseconds, whatever its priority.
        std::thread::yield_now();
    }

    fn delete(&mut self, names: &[String]) -> io::Result<()> {
        let paths: Vec<_> = names.iter().map(|name| self.path(name)).collect();
        // Stores without bulk deletion agree on no error.
        let single = Demands { single_deletions: true, ..self.demands };
        self.adapt((single, |_| true), |Client { store, runtime, .. }| {
            runtime.block_on(async {
                let mut deleted = store.delete_stream(stream::iter(paths.clone()).map(Ok).boxed());
                while let Some(result) = deleted.next().await {
                    match result {
                        Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                        Err(error) => return Err(describe(error)),
                    }
                }
                Ok(())
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upload_in_parts_does_not_go_on_in_another_directory() {
        let temp = tempfile::tempdir().unwrap();
        let (archive, name) = (temp.path().join("archive"), format!("{ROOT}/object"));
        let location = Location::parse(&format!("file://{}", archive.display())).unwrap();
        let mut bucket = ObjectBucket::for_writing(&location);
        let before = bucket.directory_id();
        bucket.put_part(&name, "head".into(), false).unwrap();
        std::fs::rename(&archive, temp.path().join("old")).unwrap();
        assert_ne!(bucket.directory_id(), before);
        assert!(bucket.put_part(&name, "tail".into(), true).is_err());
        assert!(!archive.join(&name).exists());
    }
}
