//! Deprecated aliases that keep the old paths of moved public items working. Do not use them in new code.

/// The former `commands::snapshot::fill`, which is now `disk::import`.
pub mod fill {
    use crate::apply::import::{Import, Imported};
    use crate::shell::disk::import::fill_store;
    use crate::store::Store;
    use std::path::Path;

    #[doc(hidden)]
    #[deprecated(note = "this is an internal step of `ringd::shell::commands::snapshot::restore`")]
    pub fn take_in(
        path: &Path,
        database: &[u8],
        finish: impl FnOnce(Import, &mut Store) -> Result<Imported, String>,
    ) -> Result<Imported, String> {
        fill_store(path, database, finish)
    }
}
