//! JSON at the start of an object, in a frame that a zstd decoder skips.

use std::io::{self, BufRead};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::codec::damaged;

const SKIPPABLE_FRAME: [u8; 4] = [0x50, 0x2a, 0x4d, 0x18];
const BYTES_MAX: u32 = 64 << 10;

pub(super) fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let json = serde_json::to_vec(value)?;
    let (len, crc) = (json.len() as u32 + 4, crc32c::crc32c(&json));
    Ok([&SKIPPABLE_FRAME[..], &len.to_le_bytes(), &crc.to_le_bytes(), &json].concat())
}

pub(super) fn read<T: DeserializeOwned>(object: &mut dyn BufRead) -> io::Result<T> {
    let mut head = [[0; 4]; 3];
    object.read_exact(head.as_flattened_mut())?;
    let [_, len, crc] = head.map(u32::from_le_bytes);
    if head[0] != SKIPPABLE_FRAME || !(4..BYTES_MAX).contains(&len) {
        return Err(damaged("it does not begin with a manifest"));
    }
    let mut json = vec![0; len as usize - 4];
    object.read_exact(&mut json)?;
    if crc32c::crc32c(&json) != crc {
        return Err(damaged("the checksum of its manifest is wrong"));
    }
    Ok(serde_json::from_slice(&json)?)
}

/// Returns `None` if `object` begins with compressed data.
pub(super) fn read_optional<T: DeserializeOwned>(
    object: &mut dyn BufRead,
) -> io::Result<Option<T>> {
    let is_absent =
        object.fill_buf()?.first() == zstd::zstd_safe::MAGICNUMBER.to_le_bytes().first();
    if is_absent { Ok(None) } else { read(object).map(Some) }
}
