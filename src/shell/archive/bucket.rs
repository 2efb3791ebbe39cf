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
use super::panics::{self, Stops};
use crate::archive::Bucket;
use crate::redact;

/// Maximum length of an error message. It may quote a whole page of a proxy.
const ERROR_CHARS_MAX: usize = 1_000;
/// How the names of the environment variables begin that the client reads.
const VARIABLE_PREFIXES: [&str; 4] = ["AWS_", "AZURE_", "GOOGLE_", "SERVICE_ACCOUNT"];
/// How the names of those variables end that name a file with credentials.
const FILE_VARIABLE_SUFFIXES: [&str; 4] = ["_FILE", "_PATH", "_CREDENTIALS", "SERVICE_ACCOUNT"];
/// A shorter value, such as `true`, is no credential and may be part of any message.
const SECRET_BYTES_MIN: usize = 8;

pub struct ObjectBucket {
    location: Location,
    /// Whether a missing directory is created.
    writes: bool,
    /// `None` until the first call, and while the client cannot be built.
    client: Option<Client>,
}

struct Client {
    /// The unfinished upload in parts. It is dropped before the runtime.
    upload: Option<(Path, Box<dyn MultipartUpload>)>,
    store: Arc<dyn ObjectStore>,
    runtime: Runtime,
}

impl ObjectBucket {
    pub fn for_reading(location: &Location) -> ObjectBucket {
        ObjectBucket { location: location.clone(), writes: false, client: None }
    }

    pub(super) fn for_writing(location: &Location) -> ObjectBucket {
        ObjectBucket { writes: true, ..ObjectBucket::for_reading(location) }
    }

    /// Runs `work` with the client. Code of `object_store` runs only within this call.
    fn call<T>(&mut self, work: impl FnOnce(&mut Client) -> io::Result<T>) -> io::Result<T> {
        if self.writes {
            self.location.prepare()?;
        }
        // Only the threads of a running member write.
        let stops = if self.writes { Stops::Thread } else { Stops::Process };
        panics::guard(stops, || self.client().and_then(work))
    }

    fn client(&mut self) -> io::Result<&mut Client> {
        let client = match self.client.take() {
            Some(client) => client,
            None => Client {
                upload: None,
                store: self.location.open()?,
                runtime: tokio::runtime::Builder::new_current_thread().enable_all().build()?,
            },
        };
        Ok(self.client.insert(client))
    }

    fn path(&self, name: &str) -> Path {
        name.split('/').fold(self.location.folder.clone(), Path::join)
    }
}

impl Bucket for ObjectBucket {
    fn list(
        &mut self,
        folder: &str,
        after: &str,
        visit: &mut dyn FnMut(&str, u64),
    ) -> io::Result<()> {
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
                    visit(name.trim_start_matches('/'), object.size);
                }
                Ok(())
            })
        })
    }

    fn get(&mut self, name: &str, part: Range<u64>) -> io::Result<Bytes> {
        let path = self.path(name);
        self.call(|Client { store, runtime, .. }| {
            runtime.block_on(store.get_range(&path, part)).map_err(describe)
        })
    }

    fn put(&mut self, name: &str, content: Bytes) -> io::Result<()> {
        let path = self.path(name);
        self.call(|Client { store, runtime, .. }| {
            runtime.block_on(store.put(&path, content.into())).map(drop).map_err(describe)
        })
    }

    fn put_part(&mut self, name: &str, part: Bytes, is_last: bool) -> io::Result<()> {
        let path = self.path(name);
        self.call(|Client { store, runtime, upload: unfinished }| {
            runtime.block_on(async {
                // Aborting only frees the parts. A rule of the bucket must do that after a crash anyway.
                if let Some((_, mut abandoned)) = unfinished.take_if(|(other, _)| *other != path) {
                    let _ = abandoned.abort().await;
                }
                let mut upload = match unfinished.take() {
                    Some((_, upload)) => upload,
                    None => store.put_multipart(&path).await.map_err(describe)?,
                };
                let mut result = upload.put_part(part.into()).await;
                if result.is_ok() && is_last {
                    result = upload.complete().await.map(drop);
                }
                match result {
                    Err(_) => _ = upload.abort().await,
                    Ok(()) if !is_last => *unfinished = Some((path, upload)),
                    Ok(()) => {}
                }
                result.map_err(describe)
            })
        })
    }

    fn give_way(&self) {
        // A thread that has the processor otherwise keeps it for milliseconds, whatever its priority.
        std::thread::yield_now();
    }

    fn delete(&mut self, names: &[String]) -> io::Result<()> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        self.call(|Client { store, runtime, .. }| {
            runtime.block_on(async {
                let mut deleted = store.delete_stream(stream::iter(paths).boxed());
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

/// Converts an error, and adds the causes that its text leaves out, such as a refused connection.
pub(super) fn describe(error: object_store::Error) -> io::Error {
    let mut text = error.to_string();
    for cause in std::iter::successors(std::error::Error::source(&error), |cause| cause.source()) {
        let cause = cause.to_string();
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    // After its code and message, S3 may quote the request with its session token.
    if let Some(end) =
        ["</Message>", "</Code>"].iter().find_map(|tag| Some(text.find(tag)? + tag.len()))
    {
        text.truncate(end);
    }
    let text = without_credentials(text);
    let is_missing = matches!(error, object_store::Error::NotFound { .. });
    let kind = if is_missing { io::ErrorKind::NotFound } else { io::ErrorKind::Other };
    let plain = text.chars().map(|it| if it.is_control() { ' ' } else { it });
    io::Error::new(kind, plain.take(ERROR_CHARS_MAX).collect::<String>())
}

/// Removes the credentials that the client's errors, or the responses in them, may quote.
fn without_credentials(mut text: String) -> String {
    for (name, value) in std::env::vars_os() {
        let (name, value) = (name.to_string_lossy(), value.to_string_lossy());
        let is_read = VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        if !is_read || value.len() < SECRET_BYTES_MIN {
            continue;
        }
        if FILE_VARIABLE_SUFFIXES.iter().any(|suffix| name.ends_with(suffix)) {
            text = text.replace(&*value, &redact::secret_path(value.as_ref().as_ref()));
        } else if redact::is_credential(&name) {
            text = text.replace(&*value, &name);
        }
    }
    // The JSON parser quotes a string that stands where it expects the object of a credentials file.
    text.truncate(text.find(" string \"").unwrap_or(text.len()));
    // The PEM parser quotes a damaged line as a list of numbers, however short.
    if let Some(at) = text.find("reading pem file") {
        text.truncate(text[at..].find(": [").map_or(text.len(), |length| at + length));
    }
    // The query of a request to Azure may hold a signature.
    let words = text.split(' ').map(|word| match word.split_once('?') {
        Some((url, _)) if url.contains("://") => url,
        _ => word,
    });
    redact::message(&words.collect::<Vec<_>>().join(" "))
}
