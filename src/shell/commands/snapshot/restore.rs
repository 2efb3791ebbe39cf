//! `ringd snapshot restore`: creates the data directory of a new member from a backup. Run it on the machine of each
//! member, with the same backup and the same cluster flags. All members then start with the same state.

use super::source::Source;
use super::{Failure, NewMember, Restore};
use crate::apply::FOUNDING_INDEX;
use crate::apply::import::{Import, Imported, NewIdentity, Versions};
use crate::config::{Command, Config};
use crate::membership::Cluster;
use crate::mvcc::Revision;
use crate::shell::commands::command;
use crate::shell::disk::data_dir::DataDir;
use crate::shell::disk::files;
use crate::shell::disk::import::fill_store_with;
use crate::shell::disk::store_file;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The Raft `(index, term)` at which a restored member starts; its log begins after this entry. A member of a brand-new
/// cluster starts at the same position.
const POSITION: (u64, u64) = (FOUNDING_INDEX, 1);

pub fn run(options: &Restore) -> Result<String, Failure> {
    let [file] = &options.files[..] else {
        return Err(Failure::arguments("snapshot restore requires exactly one argument"));
    };
    if options.mark_compacted != (options.bump_revision > 0) {
        return Err(Failure::arguments("--mark-compacted required if --revision-bump > 0"));
    }
    let (data_dir, cluster, own) = &options.member.resolve()?;
    // Put temporary files on the data directory's disk, which needs space for the data anyway.
    let folder = data_dir.ancestors().find(|dir| dir.is_dir()).or(Some(Path::new(".")));
    let member = DataDir::resolve(file);
    let source = match member {
        Some(dir) => Source::of_member(dir, options.source_wal_dir.as_deref(), folder)?,
        None => Source::open_using(file, folder)?,
    };
    let restored = DataDir::restore(
        data_dir,
        options.member.wal_dir.as_deref(),
        store_file::initial_store,
        |new| {
            std::thread::scope(|scope| {
                // Hash on another thread while the store is filled. A backup made from a data directory has no hash.
                let verified = scope.spawn(|| match options.skip_hash_check || member.is_some() {
                    true => Ok(()),
                    false => source.verify(),
                });
                let filled = fill(&new.store, &source, cluster, *own, options);
                // Report a wrong hash first, since it explains any other error.
                verified.join().unwrap_or_else(|_| Err("the hash could not be made".into()))?;
                filled.map_err(|line| Failure::from(format!("{}: {line}", file.display())))
            })
        },
    )?;
    // etcdutl logs these words, and scripts wait for them.
    for member in cluster.members() {
        eprintln!("added member {:x}: {}", member.id, member.peer_urls.join(","));
    }
    let Imported { revision, keys } = restored;
    let summary = command::summary(revision, keys, cluster.members().len());
    Ok(format!("restored {}: {summary}\n", data_dir.display()))
}

impl NewMember {
    /// Checks the flags and the directories. Returns the data directory, the new cluster, and this member's ID.
    pub fn resolve(&self) -> Result<(PathBuf, Cluster, u64), Failure> {
        let config = configuration(self)?;
        let members = config.bootstrap_members()?;
        let cluster = Cluster::bootstrap(&members, &config.initial_cluster_token)?;
        let own = cluster.by_name(&config.name).map_or(0, |member| member.id);
        let data_dir = &config.data_dir;
        if !DataDir::may_be_restored(data_dir) {
            return Err(format!("data-dir {data_dir:?} not empty or could not be read").into());
        }
        if let Some(wal_dir) = self.wal_dir.as_ref().filter(|dir| !files::is_missing_or_empty(dir))
        {
            return Err(format!("wal-dir {wal_dir:?} exists").into());
        }
        Ok((config.data_dir, cluster, own))
    }
}

/// Builds a server configuration from the flags of `snapshot restore`, so that they are validated as at a member's
/// first start.
fn configuration(options: &NewMember) -> Result<Config, Failure> {
    let data_dir = match &options.data_dir {
        Some(dir) => dir.as_os_str().to_owned(),
        None => format!("{}.etcd", options.name).into(),
    };
    let flags = [
        ("--name", options.name.clone().into()),
        ("--data-dir", data_dir),
        ("--initial-cluster", options.initial_cluster.clone().into()),
        ("--initial-cluster-token", options.initial_cluster_token.clone().into()),
        ("--initial-advertise-peer-urls", options.initial_advertise_peer_urls.clone().into()),
    ];
    let args = flags.into_iter().flat_map(|(flag, value): (&str, OsString)| [flag.into(), value]);
    // No environment is passed: the `ETCD_*` variables of a server must not affect a restore.
    match Config::parse(args, std::iter::empty::<(String, String)>())? {
        Command::Run(config) => Ok(*config),
        _ => Err("the flags do not describe a member".into()),
    }
}

fn fill(
    path: &Path,
    source: &Source,
    cluster: &Cluster,
    member_id: u64,
    options: &Restore,
) -> Result<Imported, String> {
    // A backup is not compressed, so it can be several times as large as the quota of the cluster that made it.
    let mut import = Import::default();
    import.set_compression(options.member.ringd_compression);
    fill_store_with(import, path, source.database(), |mut import, store| {
        if options.mark_compacted {
            let bumped = i64::try_from(options.bump_revision).ok();
            let revision = bumped.and_then(|bump| import.revision().checked_add(bump));
            let revision = revision.filter(|revision| *revision <= Revision::IMPORTED_MAX);
            import.give_up_before(revision.ok_or("--bump-revision is too large")?);
        }
        import.found_cluster(store).map_err(|error| error.to_string())?;
        // Keep the backup's versions, so that going back to the etcd release that made it stays possible.
        let versions = Versions { downgrade: None, ..import.origin.versions.clone() };
        let becomes =
            NewIdentity { cluster, member_id, position: POSITION, configuration: None, versions };
        import.finish(store, &becomes).map_err(|error| error.to_string())
    })
}
