//! The URL of an archive, and the client for it. Errors never quote the URL, which may hold a secret by mistake.

use std::fs::{DirBuilder, File, Permissions};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{BackoffConfig, ObjectStore, RetryConfig};
use url::Url;

use super::errors::describe;
use super::options::{self, CA_BUNDLE, Demands, Key, Origin, Setting, check_endpoint};
use super::responses::Connector;
use super::trust::Trust;
use crate::{archive, redact};

const FORMS: &str =
    "must be s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH or file:///PATH";
/// The client repeats a request this often. After that, the member decides when to try again.
const RETRIES_MAX: usize = 3;
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Options whose names sound like credentials, but that are none.
const PUBLIC_OPTIONS: [&str; 2] = ["sse_kms_key_id", "sse_bucket_key_enabled"];

#[derive(Clone, Debug)]
pub struct Location {
    kind: Kind,
    /// The URL without its options.
    name: String,
    /// The folder of the archive in the bucket.
    pub(super) folder: Path,
    /// Settings of the crate `object_store`, from the query of the URL.
    options: Vec<(String, String)>,
}

#[derive(Clone, Debug)]
enum Kind {
    S3(String),
    Google(String),
    Azure(String),
    Directory(PathBuf),
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

impl Location {
    pub fn parse(text: &str) -> Result<Location, String> {
        redact::note_login("", text);
        let mut url = Url::parse(text.trim()).map_err(|_| FORMS)?;
        let options: Vec<(String, String)> = url.query_pairs().into_owned().collect();
        // The command line is no place for a credential.
        let has_secret = options.iter().any(|(name, _)| {
            redact::is_credential(name)
                && !PUBLIC_OPTIONS.contains(&name.trim_start_matches("aws_"))
        });
        if !url.username().is_empty() || url.password().is_some() || has_secret {
            return Err("credentials belong in the environment, not in the URL".to_owned());
        }
        url.set_query(None);
        let bucket = url.host_str().unwrap_or_default().to_owned();
        let kind = match url.scheme() {
            _ if url.fragment().is_some() => return Err("write # in a path as %23".to_owned()),
            // `file://backups` names a host, and `file:backups` would mean `/backups`.
            "file" if !bucket.is_empty() || !text.contains(":/") => {
                return Err(
                    "a directory needs an absolute path, as in file:///var/backups".to_owned()
                );
            }
            "file" => Kind::Directory(url.to_file_path().map_err(|()| FORMS)?),
            // No bucket has such a name. If the value is a credential with a slash, its end would become the folder.
            _ if bucket.contains('=') || bucket.to_lowercase().contains("%3d") => {
                return Err("the bucket's name has an =; options follow a ?, and credentials belong in the environment".to_owned());
            }
            _ if url.port().is_some() => {
                return Err(
                    "the host is the bucket; name a server with ?endpoint=https://HOST:PORT"
                        .to_owned(),
                );
            }
            "s3" if !bucket.is_empty() => Kind::S3(bucket),
            "gs" if !bucket.is_empty() => Kind::Google(bucket),
            "az" if !bucket.is_empty() => Kind::Azure(bucket),
            _ => return Err(FORMS.to_owned()),
        };
        let folder = match kind {
            Kind::Directory(_) => Path::default(),
            _ => Path::from_url_path(url.path()).map_err(
                |_| "the path has an empty folder name, a control character or invalid UTF-8",
            )?,
        };
        options.iter().try_for_each(|(name, value)| check_option(&kind, name, value))?;
        Ok(Location { kind, name: url.into(), folder, options })
    }

    /// Builds the client, which sends no request yet.
    pub(super) fn open(&self, demands: Demands) -> io::Result<Opened> {
        // The HTTP client takes its cryptography from this process-wide setting. It fails only if it is set already.
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let backoff = BackoffConfig::default();
        let retry = RetryConfig { backoff, max_retries: RETRIES_MAX, retry_timeout: RETRY_TIMEOUT };
        let variables = options::variables();
        let bundle = options::ca_bundle(&self.options, &variables, self.is_s3());
        let trust = bundle.map(|(path, origin)| {
            Trust::read(&path).map_err(|error| io::Error::other(format!("{origin}: {error}")))
        });
        let trust = trust.transpose()?;
        let trust = trust.or_else(|| Trust::read(&options::system_bundle(&variables)?).ok());
        let option = self.options.iter().rfind(|(name, _)| name == options::TRUST_RESPONSES);
        let trusts_responses = option.is_some_and(|(_, value)| options::is_true(value));
        // The three builders have the same methods, but no common trait.
        macro_rules! build {
            ($settings:expr, $builder:expr) => {
                build_with(&$settings, |settings| {
                    let mut builder = $builder.with_retry(retry.clone());
                    builder = builder.with_http_connector(Connector { trust: trust.clone(), trusts_responses });
                    for Setting { key, value, .. } in settings {
                        builder = builder.with_config(*key, value);
                    }
                    // An endpoint with http:// is a decision of the operator. No default endpoint uses it.
                    if !self.options.iter().any(|(name, _)| name.ends_with("allow_http")) {
                        builder = builder.with_config("allow_http".parse()?, "true");
                    }
                    Ok(Arc::new(builder.build()?))
                })
            };
        }
        let options = &self.options;
        match &self.kind {
            Kind::S3(bucket) => {
                let mut settings =
                    options::resolve(options, &variables).map_err(io::Error::other)?;
                settings.retain(|it| it.key != AmazonS3ConfigKey::Bucket || is_option(it));
                options::complete_s3(&mut settings, bucket, demands).map_err(io::Error::other)?;
                build!(settings, AmazonS3Builder::new().with_bucket_name(bucket))
            }
            Kind::Google(bucket) => {
                let mut settings =
                    options::resolve(options, &variables).map_err(io::Error::other)?;
                settings.retain(|it| it.key != GoogleConfigKey::Bucket || is_option(it));
                build!(settings, GoogleCloudStorageBuilder::new().with_bucket_name(bucket))
            }
            Kind::Azure(name) => {
                let mut settings =
                    options::resolve(options, &variables).map_err(io::Error::other)?;
                settings.retain(|it| it.key != AzureConfigKey::ContainerName || is_option(it));
                options::complete_azure(&mut settings);
                build!(settings, MicrosoftAzureBuilder::new().with_container_name(name))
            }
            Kind::Directory(path) => {
                path.read_dir()
                    .map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?;
                let store = Arc::new(LocalFileSystem::new_with_prefix(path)?.with_fsync(true));
                Ok(Opened { store, endpoint_variable: None })
            }
        }
    }

    pub(super) fn is_s3(&self) -> bool {
        matches!(self.kind, Kind::S3(_))
    }

    pub(super) fn directory(&self) -> Option<&std::path::Path> {
        if let Kind::Directory(path) = &self.kind { Some(path) } else { None }
    }

    /// Whether this is a directory that the first upload will create.
    pub fn is_yet_to_be_created(&self) -> bool {
        let Kind::Directory(path) = &self.kind else { return false };
        path.try_exists().is_ok_and(|exists| !exists) && path.parent().is_some_and(|it| it.is_dir())
    }

    /// Creates the folders of an archive in a directory so that only their owner can enter. The client would make them
    /// readable for all. A missing parent is a typing error, or a volume that is not mounted.
    fn prepare(&self) -> io::Result<()> {
        let Kind::Directory(path) = &self.kind else { return Ok(()) };
        [path.clone(), path.join(archive::ROOT)].iter().try_for_each(|dir| {
            match DirBuilder::new().mode(0o700).create(dir) {
                Err(error) if !dir.is_dir() => {
                    Err(io::Error::other(format!("{}: {error}", dir.display())))
                }
                _ => Ok(()),
            }
        })
    }

    /// Creates the folders of an archive in a directory, and identifies its root folder.
    pub(super) fn directory_id(&self) -> Option<archive::directory::DirectoryId> {
        self.prepare().ok()?;
        let path = self.directory()?.join(archive::ROOT).canonicalize().ok()?;
        let root = path.metadata().ok()?;
        // A renamed directory keeps its inode, and another volume may have the same numbers.
        let mut hasher = DefaultHasher::new();
        (root.dev(), root.ino(), root.created().ok(), path).hash(&mut hasher);
        Some(hasher.finish())
    }

    /// Creates the folders and runs `write`. Resets the root folder to mode 0700 if the client has recreated it meanwhile.
    pub(super) fn write_privately<T>(
        &self,
        write: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        let Kind::Directory(path) = &self.kind else { return write() };
        self.prepare()?;
        let root = path.join(archive::ROOT);
        // The open descriptor prevents the reuse of the inode number.
        let before = File::open(&root)?;
        let (number, result) = (before.metadata()?.ino(), write());
        if root.metadata().is_ok_and(|it| it.ino() != number) {
            std::fs::set_permissions(root, Permissions::from_mode(0o700))?;
        }
        result
    }
}

pub(super) struct Opened {
    pub store: Arc<dyn ObjectStore>,
    /// The variable that names the server, if the URL does not.
    pub endpoint_variable: Option<Origin>,
}

fn is_option<K>(setting: &Setting<K>) -> bool {
    matches!(setting.origin, Origin::Option(_))
}

/// Names the settings without any one of which `build` works. Of several mistakes, it finds the one that `build` reports.
fn find_cause<K: Key, T, E: PartialEq>(
    settings: &[Setting<K>],
    build: impl Fn(&[Setting<K>]) -> Result<T, E>,
) -> Option<String> {
    let without = |all: &[Setting<K>], at: usize| [&all[..at], &all[at + 1..]].concat();
    let only_cause = |all: &[Setting<K>]| {
        let causes = (0..all.len()).filter(|at| build(&without(all, *at)).is_ok());
        causes.map(|at| all[at].origin.to_string()).reduce(|a, b| format!("{a} or {b}"))
    };
    only_cause(settings).or_else(|| {
        // The other mistakes go with the settings that do not change the error. A store may need some right ones.
        let (error, mut rest) = (build(settings).err(), settings.to_vec());
        (0..settings.len()).rev().find_map(|at| {
            rest = Some(without(&rest, at)).filter(|it| build(it).err() == error)?;
            only_cause(&rest)
        })
    })
}

/// Calls `build`, and names the wrong setting in an error. The client's own errors name none.
fn build_with<K: Key>(
    settings: &[Setting<K>],
    build: impl Fn(&[Setting<K>]) -> object_store::Result<Arc<dyn ObjectStore>>,
) -> io::Result<Opened> {
    let attempt = |some: &[Setting<K>]| build(some).map_err(|error| error.to_string());
    let store = build(settings).map_err(|error| match find_cause(settings, attempt) {
        Some(origin) => io::Error::other(format!("{origin}: {}", describe(error))),
        None => describe(error),
    })?;
    let endpoint = options::find(settings, K::ENDPOINT).filter(|it| !is_option(it));
    Ok(Opened { store, endpoint_variable: endpoint.map(|it| it.origin.clone()) })
}

fn check_option(kind: &Kind, name: &str, value: &str) -> Result<(), String> {
    let is_known = match kind {
        Kind::S3(_) | Kind::Google(_) | Kind::Azure(_)
            if [CA_BUNDLE, options::TRUST_RESPONSES].contains(&name) =>
        {
            true
        }
        Kind::S3(_) => name.parse::<AmazonS3ConfigKey>().is_ok(),
        Kind::Google(_) => name.parse::<GoogleConfigKey>().is_ok(),
        Kind::Azure(_) => name.parse::<AzureConfigKey>().is_ok(),
        Kind::Directory(_) => false,
    };
    if !is_known && value.is_empty() {
        return Err("an option is unknown, and has no value".to_owned());
    }
    // A key in Base64 ends with an equals sign, and so looks like a name with a value.
    if !is_known && !redact::is_name(name) {
        return Err("an option is unknown; it is not shown, because it may be a secret".to_owned());
    }
    if value.contains(char::is_control) {
        return Err(format!("the option {name:?} contains a control character"));
    }
    if !is_known {
        return Err(format!("the option {name:?} is unknown"));
    }
    // An unset shell variable must not turn the encryption off.
    if name.ends_with("sse_kms_key_id") && value.trim().is_empty() {
        return Err(format!("the option {name:?} is empty"));
    }
    if name.contains("endpoint") || name.ends_with("url") { check_endpoint(value) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folder_that_is_removed_during_a_write_stays_private() {
        let dir = tempfile::tempdir().unwrap();
        let location = Location::parse(&format!("file://{}", dir.path().display())).unwrap();
        let root = dir.path().join(archive::ROOT);
        let open = || std::fs::set_permissions(&root, Permissions::from_mode(0o755));
        let mode = || root.metadata().unwrap().mode() & 0o777;
        // A mode that the operator has set stays.
        location.write_privately(open).unwrap();
        assert_eq!(mode(), 0o755);
        let replace = || std::fs::remove_dir(&root).and(std::fs::create_dir(&root)).and(open());
        location.write_privately(replace).unwrap();
        assert_eq!(mode(), 0o700);
    }

    #[test]
    fn url_names_a_store_and_a_folder() {
        for (text, name, folder) in [
            ("s3://b/a/x%20y/?region=eu&endpoint=http://127.0.0.1:1", "s3://b/a/x%20y/", "a/x y"),
            ("s3://b/R&D/keycloak?region=eu", "s3://b/R&D/keycloak", "R&D/keycloak"),
            ("s3://b?sse_kms_key_id=arn:aws:kms:eu:1:key/a&ca_bundle=/c", "s3://b", ""),
            (" gs://b ", "gs://b", ""),
            ("az://c/p?account_name=a", "az://c/p", "p"),
            ("file:///var/b", "file:///var/b", ""),
        ] {
            let location = Location::parse(text).unwrap();
            assert_eq!((location.to_string(), location.folder.as_ref()), (name.to_owned(), folder));
        }
    }

    #[test]
    fn error_names_one_of_several_wrong_variables() {
        let variables = [
            ("AWS_ACCESS_KEY_ID", "1"),
            ("AWS_TIMEOUT", "x"),
            ("AWS_CONNECT_TIMEOUT", "z"),
            ("AWS_UNSIGNED_PAYLOAD", "y"),
            ("AWS_SECRET_ACCESS_KEY", "1"),
        ];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let settings = options::resolve::<AmazonS3ConfigKey>(&[], &variables).unwrap();
        let cause = find_cause(&settings, |some| {
            let (keys, wrong): (Vec<_>, Vec<_>) = some.iter().partition(|it| it.value == "1");
            // The two keys are right only together.
            let unpaired = keys.first().filter(|_| keys.len() == 1);
            unpaired.or(wrong.first()).map_or(Ok(()), |it| Err(it.key))
        });
        assert_eq!(cause, Some(Origin::Variable("AWS_TIMEOUT".to_owned()).to_string()));
    }

    #[test]
    fn empty_kms_key_is_refused() {
        for url in ["s3://b?sse_kms_key_id=", "s3://b?sse_kms_key_id=%20"] {
            assert!(Location::parse(url).is_err_and(|it| it.contains("empty")));
        }
    }

    #[test]
    fn folder_may_have_values() {
        let location = Location::parse("s3://b/env=prod,keyspace=main?region=eu").unwrap();
        assert_eq!(location.folder.as_ref(), "env=prod,keyspace=main");
        assert_eq!(redact::message(&location.to_string()), "s3://b/env=[hidden]");
    }

    #[test]
    fn wrong_url_is_refused_without_being_quoted() {
        for (text, cause) in [
            ("/var/hunter2", "must be s3://"),
            ("https://hunter2", "must be s3://"),
            ("s3:///hunter2", "must be s3://"),
            ("file://hunter2/x", "absolute path"),
            ("file:hunter2", "absolute path"),
            ("s3://a:hunter2@b", "credentials"),
            ("s3://b?secret_access_key=hunter2", "credentials"),
            ("s3://b&secret_access_key=a/hunter2", "has an ="),
            ("s3://b/p&token=a/hunter2%0A", "control character"),
            ("az://c?account_name=a&Xy+hunter2==", "may be a secret"),
            ("s3://b?region=eu&hunter2", "no value"),
            ("s3://hunter2:9000/b", "?endpoint="),
            ("s3://b?endpoint=hunter2:9000", "must be https://"),
            ("s3://b?endpoint=http://hunter2@b", "must be https://"),
            ("s3://b?regoin=hunter2", "unknown"),
        ] {
            let error = Location::parse(text).unwrap_err();
            assert!(error.contains(cause) && !error.contains("hunter2"), "{text}: {error}");
        }
    }
}
