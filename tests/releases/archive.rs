//! Packs data directories into `.tar.gz` files. Log segments are mostly zeros, so all-zero blocks are stored and
//! unpacked as holes in sparse files.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;

const BLOCK: usize = 4096;

/// Packs the directory `from` recursively into the archive `to`.
pub fn pack(from: &Path, to: &Path) -> io::Result<()> {
    let copy = tempfile::tempdir()?;
    copy_with_holes(from, copy.path())?;
    let mut archive = tar::Builder::new(GzEncoder::new(File::create(to)?, Compression::best()));
    archive.mode(tar::HeaderMode::Deterministic);
    archive.append_dir_all(".", copy.path())?;
    archive.into_inner()?.finish()?.sync_all()
}

pub fn unpack(from: &Path, to: &Path) -> io::Result<()> {
    tar::Archive::new(GzDecoder::new(File::open(from)?)).unpack(to)
}

fn copy_with_holes(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if entry.file_type()?.is_dir() {
            copy_with_holes(&from, &to)?;
            continue;
        }
        let (bytes, file) = (fs::read(&from)?, File::create(&to)?);
        file.set_len(bytes.len() as u64)?;
        for (number, block) in bytes.chunks(BLOCK).enumerate() {
            if block.iter().any(|byte| *byte != 0) {
                file.write_all_at(block, (number * BLOCK) as u64)?;
            }
        }
    }
    Ok(())
}

#[test]
fn archive_round_trips_sparse_files() {
    use std::os::unix::fs::MetadataExt;
    let home = tempfile::tempdir().expect("a temporary directory");
    let [from, to, file] = ["from", "to", "file"].map(|name| home.path().join(name));
    let mut content = vec![0; 10 << 20];
    content[5 << 20..][..3].copy_from_slice(b"abc");
    fs::create_dir_all(from.join("a/b")).expect("a directory");
    fs::write(from.join("a/b/c"), &content).expect("a file");
    fs::write(from.join("empty"), b"").expect("a file");
    pack(&from, &file).expect("packed");
    unpack(&file, &to).expect("unpacked");
    assert!(fs::metadata(&file).expect("a file").len() < 4096);
    assert!(fs::read(to.join("a/b/c")).expect("a file") == content);
    assert_eq!(fs::read(to.join("empty")).expect("a file"), b"");
    let blocks = fs::metadata(to.join("a/b/c")).expect("a file").blocks();
    assert!(blocks * 512 < 1 << 20, "{blocks} blocks are taken");
}
