//! Reads the file of `--config-file`.

use crate::shell::runtime::pipes;
use crate::{config, redact};
use std::path::Path;

/// Reads a configuration file and decodes its bytes into text, without parsing it. The error is a one-line message.
pub fn read_config(path: &Path) -> Result<String, String> {
    let read =
        pipes::keep_inputs().and_then(|()| std::fs::read(path)).map_err(|error| error.to_string());
    read.and_then(|bytes| config::decode(&bytes)).map_err(|error| {
        redact::message(&format!("cannot read the configuration file {}: {error}", path.display()))
    })
}
