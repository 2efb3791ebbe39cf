//! Reads the file of recorded writes that the command line of `ringd bench` names.

use std::io::{self, Read};
use std::path::Path;

use crate::bench::Options;

/// Reads the file into `options`. Does nothing if the workload needs no file.
pub(super) fn read_writes(options: &mut Options) -> Result<(), String> {
    let Some(path) = options.writes_path() else { return Ok(()) };
    let (name, file) = if path == Path::new("-") {
        let mut file = Vec::new();
        ("standard input".to_owned(), io::stdin().read_to_end(&mut file).map(|_| file))
    } else {
        (path.display().to_string(), std::fs::read(path))
    };
    let file = file.map_err(|error| format!("cannot read {name}: {error}"))?;
    options.set_writes(file.into()).map_err(|problem| format!("{name} {problem}"))
}
