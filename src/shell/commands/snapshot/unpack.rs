//! Turns a compressed backup, or one that comes from a pipe, into a plain temporary file.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use flate2::read::MultiGzDecoder;

use crate::bbolt::read;

const GZIP: &[u8] = b"\x1f\x8b";
const ZSTD: &[u8] = b"\x28\xb5\x2f\xfd";
/// Bytes 1 to 3 of the magic number of a zstd skippable frame; byte 0 varies. Files compressed by `pzstd` begin with
/// such a frame.
const ZSTD_SKIPPABLE: &[u8] = b"\x2a\x4d\x18";
/// Base-2 logarithm of the largest zstd window that the decoder accepts: 2 GiB, as used by `zstd --long=31`.
const ZSTD_WINDOW_LOG_MAX: u32 = 31;
/// Size of the chunks in which a backup is unpacked. The first chunk is enough to recognize a bbolt database, because
/// both of its meta pages start within this many bytes.
const HEAD_BYTES: u64 = 2 << 20;
/// File formats that are recognized only to give a better error message, each as
/// `(offset of the magic number, magic number, description)`.
const OTHER_FORMATS: [(usize, &[u8], &str); 7] = [
    (0, b"PK\x03\x04", "a zip archive"),
    (257, b"ustar", "a tar archive"),
    (0, b"\xfd7zXZ\0", "compressed with xz"),
    (0, b"BZh", "compressed with bzip2"),
    (0, b"\x04\x22\x4d\x18", "compressed with lz4"),
    (0, GZIP, "compressed twice"),
    (0, ZSTD, "compressed twice"),
];

/// Whether a file that begins with `head` is compressed in a format that [`to_file`] reads.
pub fn is_compressed(head: &[u8]) -> bool {
    head.starts_with(GZIP) || is_zstd(head)
}

fn is_zstd(head: &[u8]) -> bool {
    head.starts_with(ZSTD) || head.get(1..4) == Some(ZSTD_SKIPPABLE)
}

/// The error message for a file in a known but unsupported format, such as a zip archive.
pub fn other_format(head: &[u8]) -> Option<String> {
    let (_, _, name) = OTHER_FORMATS
        .iter()
        .find(|(at, magic, _)| head.get(*at..).is_some_and(|rest| rest.starts_with(magic)))?;
    Some(format!(
        "the file is {name}; unpack it first, or pipe the backup in it to this command with -"
    ))
}

/// Creates an unnamed temporary file, in `folder` if possible. The file is deleted when it is closed.
pub fn temporary_file(folder: Option<&Path>) -> Result<File, String> {
    let preferred = folder.and_then(|folder| tempfile::tempfile_in(folder).ok());
    preferred.map_or_else(tempfile::tempfile, Ok).map_err(|error| {
        format!("cannot create a temporary file: {error}; set TMPDIR to a writable directory")
    })
}

/// Copies all of `input` to a temporary file, and decompresses it if necessary.
pub fn to_file(mut input: impl Read, folder: Option<&Path>) -> Result<File, String> {
    let magic = read_up_to(&mut input, ZSTD.len() as u64).map_err(|error| error.to_string())?;
    // A pipe cannot be rewound, so put the magic number back in front.
    let whole = magic.as_slice().chain(input);
    let (format, mut content): (_, Box<dyn Read>) = if magic.starts_with(GZIP) {
        // A gzip file may consist of several members, and a plain decoder would stop after the first.
        ("gzip", Box::new(MultiGzDecoder::new(whole)))
    } else if is_zstd(&magic) {
        let mut decoder = zstd::Decoder::new(whole).map_err(|error| error.to_string())?;
        decoder.window_log_max(ZSTD_WINDOW_LOG_MAX).map_err(|error| error.to_string())?;
        ("zstd", Box::new(decoder))
    } else {
        ("input", Box::new(whole))
    };
    let unreadable = |error: io::Error| match error.kind() {
        io::ErrorKind::UnexpectedEof => format!("the {format} stream is truncated"),
        _ => format!("the {format} stream cannot be read: {error}"),
    };
    let mut file = temporary_file(folder)?;
    let mut chunk = read_up_to(&mut content, HEAD_BYTES).map_err(unreadable)?;
    // Do not fill the disk with content that is not a database. Its first chunk is enough for the error message.
    let is_database = read::File::stated_bytes(&chunk).is_some();
    while !chunk.is_empty() {
        file.write_all(&chunk).map_err(|error| {
            format!("cannot write the unpacked backup to a temporary file: {error}")
        })?;
        if !is_database {
            break;
        }
        chunk = read_up_to(&mut content, HEAD_BYTES).map_err(unreadable)?;
    }
    Ok(file)
}

fn read_up_to(input: &mut impl Read, bytes: u64) -> io::Result<Vec<u8>> {
    let mut chunk = Vec::new();
    input.take(bytes).read_to_end(&mut chunk)?;
    Ok(chunk)
}
