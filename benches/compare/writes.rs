//! Opens the file of recorded writes (`--writes`) as the standard input of the load generator.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Returns the uncompressed content of the file. For a name that ends in `.xz`, it also returns the `xz` process that
/// produces the content. The caller must wait for that process.
pub fn open(path: &Path) -> Result<(Stdio, Option<Child>), String> {
    let file = File::open(path).map_err(|error| format!("{}: {error}", path.display()))?;
    if path.extension().is_none_or(|extension| extension != "xz") {
        return Ok((file.into(), None));
    }
    let xz = Command::new("xz").arg("-dc").stdin(file).stdout(Stdio::piped()).spawn();
    let mut xz = xz.map_err(|error| format!("xz: {error}"))?;
    Ok((xz.stdout.take().expect("a pipe").into(), Some(xz)))
}
