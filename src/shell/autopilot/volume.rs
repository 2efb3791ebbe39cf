//! The durable steps of a member's life, on a real data directory.

use std::sync::Arc;

use crate::archive::Catalog;
use crate::config::{Config, Extensions};
use crate::member::failure::Failure;
use crate::member::volume::{Contents, File, Space, Volume, read_joining};
use crate::membership::Cluster;
use crate::shell::archive::{Location, ObjectBucket};
use crate::shell::disk::data_dir::{DataDir, DataDirError};
use crate::shell::disk::files;
use crate::shell::disk::store_file::{self, StoreFile, Sync};
use crate::shell::disk::volume::MemberFiles;
use crate::store::Store;

/// Creates the data directory of a member from a timeline of the backup, and returns a summary.
pub type Restore = fn((&Config, &Extensions), &str, (&Cluster, u64)) -> Result<String, String>;

pub struct Directory<'a> {
    config: &'a Config,
    extensions: &'a Extensions,
    restore: Restore,
    pub files: Arc<MemberFiles>,
    /// Held while the process waits. Creating the data takes the lock itself.
    lock: Option<std::fs::File>,
}

impl<'a> Directory<'a> {
    pub fn new(config: &'a Config, extensions: &'a Extensions, restore: Restore) -> Directory<'a> {
        let files = Arc::new(MemberFiles::new(&config.data_dir, config.wal_dir.as_deref()));
        Directory { config, extensions, restore, files, lock: None }
    }

    pub fn lock(&mut self) -> Result<(), String> {
        let joining = read_joining(self).map_err(|failure| failure.line)?;
        let has_own_log = joining.is_some_and(|it| it.former.is_some() || it.is_discarding);
        self.lock = Some(self.files.lock(has_own_log)?);
        Ok(())
    }
}

impl Volume for Directory<'_> {
    fn contents(&self) -> Contents {
        self.files.contents()
    }

    fn space(&self) -> Space {
        self.files.space()
    }

    fn store(&self) -> Option<Store> {
        store_file::open_store(&self.files.store_path(), false).ok()
    }

    fn read(&self, file: File) -> Result<Option<Vec<u8>>, Failure> {
        Ok(self.files.read(file)?)
    }

    fn write(&mut self, file: File, content: &[u8]) -> Result<(), Failure> {
        Ok(self.files.write(file, content)?)
    }

    fn remove(&mut self, file: File) -> Result<(), Failure> {
        Ok(self.files.remove(file)?)
    }

    fn set_aside(&mut self, number: usize) -> Result<(), Failure> {
        Ok(self.files.set_aside(number)?)
    }

    fn discard(&mut self) -> Result<(), Failure> {
        Ok(self.files.discard()?)
    }

    fn create(&mut self, fill: &dyn Fn(Store) -> Result<Store, Failure>) -> Result<(), Failure> {
        self.lock = None;
        let Config { data_dir, wal_dir, .. } = self.config;
        let created =
            DataDir::restore(data_dir, wal_dir.as_deref(), store_file::initial_store, |new| {
                let failed = |what: String| DataDirError::Unusable {
                    dir: data_dir.clone(),
                    path: new.store.clone(),
                    error: std::io::Error::other(what),
                };
                let StoreFile { store, writer } =
                    StoreFile::open(&new.store, false, Sync::Once).map_err(failed)?;
                let mut store = fill(store).map_err(|failure| failed(failure.line))?;
                writer.finish(&mut store).map_err(|error| failed(error.to_string()))
            });
        Ok(created.map_err(|error: DataDirError| error.to_string())?)
    }

    fn list_backup(&mut self) -> Result<Option<Catalog>, Failure> {
        let Some(backup) = &self.extensions.backup else { return Ok(None) };
        let location = Location::parse(&backup.url).map_err(|error| error.to_string())?;
        if location.is_yet_to_be_created() {
            return Ok(None);
        }
        let catalog = Catalog::list(&mut ObjectBucket::for_reading(&location));
        Ok(Some(catalog.map_err(|error| format!("cannot list {location}: {error}"))?))
    }

    fn restore(&mut self, timeline: &str, cluster: &Cluster, id: u64) -> Result<String, Failure> {
        self.lock = None;
        Ok((self.restore)((self.config, self.extensions), timeline, (cluster, id))?)
    }

    fn new_member_id(&mut self) -> Result<u64, Failure> {
        let random = files::random().map_err(|error| format!("/dev/urandom: {error}"))?;
        Ok(u64::from_be_bytes(random).max(1))
    }
}
