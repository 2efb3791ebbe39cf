//! Flips bits in the files of a member, as a bad disk does. The member may be running, and may move its files at any
//! time, so a missing file is no error.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use seeded::Random;

use super::clients::MARK;

const PAGE_BYTES: usize = 8192;
const BLOCK_BYTES: usize = 4096;
const SECTOR_BYTES: usize = 512;
/// Damage goes into this first part of a log segment, whose rest is often unwritten.
const LOG_BYTES: usize = 1 << 20;
const STORE_BYTES: usize = 32 << 20;

/// The flipped bits of one file.
pub struct Flips {
    file: File,
    /// The file's first bytes before and after the flips.
    sound: Vec<u8>,
    damaged: Vec<u8>,
    offsets: Vec<usize>,
}

impl Flips {
    fn open(path: &Path, bytes_max: usize) -> Option<Flips> {
        let file = File::options().read(true).write(true).open(path).ok()?;
        let mut sound = vec![0; bytes_max.min(file.metadata().ok()?.len() as usize)];
        file.read_exact_at(&mut sound, 0).ok()?;
        Some(Flips { file, damaged: sound.clone(), sound, offsets: Vec::new() })
    }

    /// Flips a bit in each of up to `count` of the `places`, within `length` bytes from its start.
    fn flip(&mut self, mut places: Vec<usize>, count: usize, length: usize, random: &mut Random) {
        for _ in 0..count.min(places.len()) {
            let offset = places.swap_remove(random.index(places.len())) + random.index(length);
            if self.is_unchanged(offset) {
                self.damaged[offset] ^= 1 << random.below(8);
                self.write(&self.damaged, offset);
                self.offsets.push(offset);
            }
        }
    }

    /// Whether the member has left the sector around `offset` alone.
    fn is_unchanged(&self, offset: usize) -> bool {
        let (start, mut sector) = (offset - offset % SECTOR_BYTES, [0; SECTOR_BYTES]);
        self.file.read_exact_at(&mut sector, start as u64).is_ok()
            && self.damaged.get(start..start + SECTOR_BYTES) == Some(&sector[..])
    }

    fn write(&self, bytes: &[u8], offset: usize) {
        self.file.write_all_at(&bytes[offset..=offset], offset as u64).expect("a byte is written");
    }

    pub fn count(&self) -> usize {
        self.offsets.len()
    }

    /// Ends a passing error.
    pub fn put_back(mut self) {
        for offset in std::mem::take(&mut self.offsets) {
            if self.is_unchanged(offset) {
                self.write(&self.sound, offset);
                self.damaged[offset] = self.sound[offset];
            }
        }
    }
}

/// Damages values, or any bytes of pages that were written. Many of both are no longer in use.
pub fn flip_store(data_dir: &Path, random: &mut Random) -> Option<Flips> {
    let (count, hits_values) = (random.pick(&[3, 30, 300]), random.one_in(2));
    let mut flips = Flips::open(&data_dir.join("member/ringd/store"), STORE_BYTES)?;
    if hits_values {
        let values = memchr::memmem::find_iter(&flips.sound, MARK).collect();
        flips.flip(values, count, 100, random);
    } else {
        let pages = starts(&flips.sound, PAGE_BYTES, |page| page != [0; PAGE_BYTES]);
        flips.flip(pages, count, PAGE_BYTES, random);
    }
    Some(flips)
}

/// Damages one batch of the oldest segment.
pub fn flip_log(data_dir: &Path, random: &mut Random) -> Option<Flips> {
    let files = std::fs::read_dir(data_dir.join("member/ringd/wal")).ok()?.flatten();
    let segments = files.map(|it| it.path()).filter(|it| it.extension() == Some("log".as_ref()));
    let mut flips = Flips::open(&segments.min()?, LOG_BYTES)?;
    let batches = starts(&flips.sound, BLOCK_BYTES, |block| block.starts_with(b"ringdWAL"));
    flips.flip(batches, 1, SECTOR_BYTES, random);
    Some(flips)
}

/// The offsets of the parts of `length` bytes that are wanted.
fn starts(bytes: &[u8], length: usize, is_wanted: impl Fn(&[u8]) -> bool) -> Vec<usize> {
    let parts = bytes.chunks_exact(length).enumerate();
    parts.filter(|(_, part)| is_wanted(part)).map(|(number, _)| number * length).collect()
}
