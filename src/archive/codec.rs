//! Compresses objects with zstd, and encrypts them with age.

use std::io::{self, BufRead, Read, Write};
use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, Bytes};

use super::Bucket;

/// The zstd level of snapshots and of small or merged segments.
const LEVEL: i32 = 3;
/// The level of large segments, which only a busy cluster has. It takes half as much space again for Kubernetes'
/// objects, and a sixth of the time for values that do not compress.
const FAST_LEVEL: i32 = -3;
/// Bytes of a large segment that become one zstd frame. That takes less than a millisecond.
const FRAME_BYTES: usize = 1 << 20;
/// Bytes that are compressed without a pause: one block of zstd, or a fraction of a millisecond.
const STEP_BYTES: usize = 128 << 10;
/// Bytes of an object that one request reads, so that a timeout or a retry never covers more.
const READ_BYTES: u64 = 16 << 20;

/// The public keys that objects are encrypted to. Without any, objects are not encrypted.
#[derive(Clone, Default)]
pub struct Recipients {
    keys: Vec<Arc<dyn age::Recipient + Send + Sync>>,
    id: u32,
}

impl Recipients {
    /// Parses recipients that are separated by commas or white space. An error never quotes the text, which may be a
    /// secret key.
    #[expect(deprecated, reason = "`age-keygen` makes classic keys by default")]
    pub fn parse(text: &str) -> Result<Recipients, String> {
        // An empty part usually comes from a variable that is not set.
        if !text.is_empty() && text.split(',').any(|part| part.trim().is_empty()) {
            return Err("a recipient is empty".to_owned());
        }
        let mut words: Vec<&str> = text.split([',', ' ', '\t', '\r', '\n']).collect();
        words.retain(|word| !word.is_empty());
        let mut recipients = Recipients::default();
        for (number, word) in (1..).zip(&words) {
            recipients.keys.push(
                match (word.parse::<age::x25519::Recipient>(), word.parse::<age::pq::Recipient>()) {
                    (Ok(key), _) => Arc::new(key),
                    (_, Ok(key)) => Arc::new(key),
                    _ if word.starts_with("AGE-SECRET-KEY") => {
                        return Err(
                            "this is a secret key; `age-keygen -y` prints its recipient".to_owned()
                        );
                    }
                    _ => {
                        return Err(format!(
                            "recipient {number} is not an age public key (age1...)"
                        ));
                    }
                },
            );
        }
        if !words.is_empty() {
            words.sort_unstable();
            recipients.id = crc32c::crc32c(words.concat().as_bytes()).max(1);
            // age refuses some combinations, such as classic keys with post-quantum keys.
            Encoder::new(&recipients, &[]).map_err(|error| error.to_string())?;
        }
        Ok(recipients)
    }

    /// A number that changes with the set of recipients; 0 if there are none.
    pub(crate) fn id(&self) -> u32 {
        self.id
    }
}

/// The secret keys that open objects.
#[derive(Default)]
pub struct Identities(Vec<Box<dyn age::Identity + Send + Sync>>);

impl Identities {
    /// Adds the keys of a file that `age-keygen` has written.
    pub fn add(&mut self, file: &[u8]) -> Result<(), String> {
        let text = String::from_utf8_lossy(file);
        // Editors add a byte order mark, and copying adds spaces.
        let lines: Vec<&str> = text.trim_start_matches('\u{feff}').lines().map(str::trim).collect();
        let file = age::IdentityFile::from_buffer(lines.join("\n").as_bytes());
        let file = file.map_err(|error| format!("{error}; expected AGE-SECRET-KEY-..."))?;
        let keys = file.into_identities().map_err(|error| error.to_string())?;
        if keys.is_empty() {
            return Err("the file has no secret key".to_owned());
        }
        self.0.extend(keys);
        Ok(())
    }
}

/// A buffer that the innermost writer of an [`Encoder`] fills, and that its owner empties.
#[derive(Clone, Default)]
struct Shared(Arc<std::sync::Mutex<Vec<u8>>>);

impl Shared {
    fn bytes(&self) -> std::sync::MutexGuard<'_, Vec<u8>> {
        self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

impl Write for Shared {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.bytes().write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

enum Sink {
    Plain(Shared),
    Encrypted(age::stream::StreamWriter<Shared>),
}

impl Sink {
    fn new(recipients: &Recipients, out: &Shared) -> io::Result<Sink> {
        if recipients.keys.is_empty() {
            return Ok(Sink::Plain(out.clone()));
        }
        let keys = recipients.keys.iter().map(|key| &**key as &dyn age::Recipient);
        let encryptor = age::Encryptor::with_recipients(keys).map_err(io::Error::other)?;
        encryptor.wrap_output(out.clone()).map(Sink::Encrypted)
    }

    /// Returns what is left in `out` at the end of the object.
    fn finish(self, out: &Shared) -> io::Result<Bytes> {
        if let Sink::Encrypted(stream) = self {
            stream.finish()?;
        }
        Ok(std::mem::take(&mut *out.bytes()).into())
    }
}

impl Write for Sink {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        match self {
            Sink::Plain(out) => out.write(data),
            Sink::Encrypted(out) => out.write(data),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Produces the bytes of one object.
pub(super) struct Encoder {
    zstd: zstd::Encoder<'static, Sink>,
    out: Shared,
}

impl Encoder {
    /// Begins an object. `prefix` goes before the compressed data, and is encrypted too.
    pub fn new(recipients: &Recipients, prefix: &[u8]) -> io::Result<Encoder> {
        let out = Shared::default();
        let mut sink = Sink::new(recipients, &out)?;
        sink.write_all(prefix)?;
        let mut zstd = zstd::Encoder::new(sink, LEVEL)?;
        zstd.include_checksum(true)?;
        Ok(Encoder { zstd, out })
    }

    /// Adds `data`, and lets the threads that serve clients run in between.
    pub fn write(&mut self, data: &[u8], bucket: &dyn Bucket) -> io::Result<()> {
        for step in data.chunks(STEP_BYTES) {
            self.zstd.write_all(step)?;
            if step.len() == STEP_BYTES {
                bucket.give_way();
            }
        }
        Ok(())
    }

    /// Takes the next `bytes` bytes of the object, if that many are ready.
    pub fn take(&mut self, bytes: usize) -> Option<Bytes> {
        let mut out = self.out.bytes();
        let rest = (out.len() >= bytes).then(|| out.split_off(bytes))?;
        Some(std::mem::replace(&mut *out, rest).into())
    }

    /// Returns the rest of the object.
    pub fn finish(self) -> io::Result<Bytes> {
        self.zstd.finish()?.finish(&self.out)
    }
}

/// Produces an object from `chunks`, as several frames. zstd compresses a whole buffer much faster than a stream.
pub(super) fn encode_fast<'a>(
    recipients: &Recipients,
    chunks: impl Iterator<Item = &'a [u8]>,
    bucket: &dyn Bucket,
) -> io::Result<Bytes> {
    let out = Shared::default();
    let mut sink = Sink::new(recipients, &out)?;
    let mut zstd = zstd::bulk::Compressor::new(FAST_LEVEL)?;
    // age authenticates what it encrypts.
    zstd.include_checksum(recipients.keys.is_empty())?;
    let mut plain = Vec::with_capacity(FRAME_BYTES);
    let mut frame = Vec::with_capacity(zstd::zstd_safe::compress_bound(FRAME_BYTES));
    let mut steps = chunks.flat_map(|chunk| chunk.chunks(STEP_BYTES)).peekable();
    while steps.peek().is_some() {
        plain.clear();
        while let Some(step) = steps.next_if(|step| plain.len() + step.len() <= FRAME_BYTES) {
            plain.extend_from_slice(step);
        }
        zstd.compress_to_buffer(&plain, &mut frame)?;
        sink.write_all(&frame)?;
        bucket.give_way();
    }
    sink.finish(&out)
}

/// The requests with which [`open`] reads the object `name`, which has `bytes` bytes.
pub(super) fn requests(name: String, bytes: u64) -> impl Iterator<Item = (String, Range<u64>)> {
    let starts = (0..bytes).step_by(READ_BYTES as usize);
    starts.map(move |start| (name.clone(), start..bytes.min(start + READ_BYTES)))
}

/// Reads an object from its start, one request after another.
struct Download<'a> {
    bucket: &'a mut dyn Bucket,
    name: &'a str,
    left: Range<u64>,
    ready: Bytes,
    progress: &'a dyn Fn(u64),
}

impl Read for Download<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.ready.is_empty() && !self.left.is_empty() {
            let end = self.left.end.min(self.left.start + READ_BYTES);
            self.ready = self.bucket.get(self.name, self.left.start..end)?;
            (self.progress)(end - self.left.start);
            self.left.start = end;
        }
        (&mut self.ready).reader().read(out)
    }
}

/// Opens the object `name`, which has `bytes` bytes, and decrypts it unless `key` is 0. `progress` gets the size of each
/// part that arrives.
pub(super) fn open<'a>(
    bucket: &'a mut dyn Bucket,
    identities: &Identities,
    (name, bytes, key): (&'a str, u64, u32),
    progress: &'a dyn Fn(u64),
) -> io::Result<Box<dyn BufRead + 'a>> {
    let download = Download { bucket, name, left: 0..bytes, ready: Bytes::new(), progress };
    let download = io::BufReader::with_capacity(128 << 10, download);
    if key == 0 {
        return Ok(Box::new(download));
    }
    if identities.0.is_empty() {
        return Err(io::Error::other("it is encrypted; give the secret key with --identity FILE"));
    }
    let keys = identities.0.iter().map(|key| &**key as &dyn age::Identity);
    match age::Decryptor::new_buffered(download).and_then(|it| it.decrypt(keys)) {
        Ok(plain) => Ok(Box::new(io::BufReader::with_capacity(128 << 10, plain))),
        Err(age::DecryptError::Io(error)) => Err(error),
        Err(age::DecryptError::NoMatchingKeys) => {
            Err(io::Error::other("none of the keys of --identity opens it, or it is damaged"))
        }
        Err(error) => Err(damaged(&error.to_string())),
    }
}

pub(super) fn damaged(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}
