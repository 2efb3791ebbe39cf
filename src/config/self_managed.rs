//! The flags of a cluster that forms, repairs and resizes itself.

use std::path::PathBuf;

use super::args::{Settings, Source};
use super::security::path;
use super::{Address, Url, UsageError, err, flags, list};

const PEERS: &str = "ringd-peers";
const SIZE: &str = "ringd-cluster-size";
const SECRET: &str = "ringd-join-secret-file";
const RESTORE: &str = "ringd-restore-backup";
const TO_TIME: &str = "ringd-restore-to-time";
const TO_REVISION: &str = "ringd-restore-to-revision";
const RANGE: &str = "ringd-restore-range";
/// The flags that are never ignored, because the cluster would then restore the latest state.
pub(super) const MOMENT_FLAGS: [&str; 2] = [TO_TIME, TO_REVISION];

#[derive(Clone, Debug)]
pub(crate) struct SelfManaged {
    pub peers: Vec<Peer>,
    pub size: usize,
    pub secret_file: Option<PathBuf>,
    /// Whether `--name` is unset, so that the host name takes its place.
    pub uses_host_name: bool,
    pub restore: RestoreBackup,
    pub moment: RestoreMoment,
    pub identity_file: Option<PathBuf>,
}

/// An item of `--ringd-peers`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Peer {
    /// One peer, at any of the host's addresses.
    Url(Url),
    /// One peer for each of the host's addresses.
    Name(Url),
}

/// The value of `--ringd-restore-backup`. It applies if all members are empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RestoreBackup {
    Stop,
    Ignore,
    /// Restore the newest timeline, and wait if there is none.
    Latest,
    /// Restore the newest timeline, and start empty if there is none.
    IfPresent,
    /// Restore the timeline whose ID begins like this.
    Timeline(String),
}

/// The moment that `--ringd-restore-backup` restores; by default the latest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RestoreMoment {
    pub unix_ms: Option<u64>,
    pub revision: Option<i64>,
    pub range: Option<String>,
}

impl SelfManaged {
    /// Returns `None` without `--ringd-peers`. With it, changes the defaults of the URLs in `s`, so that all members can
    /// have the same flags.
    pub(super) fn of(s: &mut Settings) -> Result<Option<SelfManaged>, UsageError> {
        let is_given = |flag: &&str| s.is_set(flag) && !matches!(s.text(flag).trim(), "" | "0");
        if list(s.text(PEERS)).is_empty() {
            return match [SIZE, SECRET, RESTORE, TO_TIME, TO_REVISION, RANGE]
                .into_iter()
                .find(is_given)
            {
                Some(flag) => Err(err(format!("--{flag} needs --{PEERS}"))),
                None => Ok(None),
            };
        }
        if let Some(flag) =
            ["initial-cluster", "discovery-srv", "discovery-endpoints"].into_iter().find(is_given)
        {
            return Err(err(format!(
                "--{PEERS} takes the place of --{flag}; give only one of them"
            )));
        }
        let size = s.uint(SIZE) as usize;
        if ![1, 3, 5, 7].contains(&size) {
            return Err(s.invalid(SIZE, &format!("must be 1, 3, 5 or 7 with --{PEERS}")));
        }
        let secret_file = path(s, SECRET);
        check_credentials(s, secret_file.is_some())?;
        set_default_urls(s, secret_file.is_some())?;
        let peers =
            list(s.text(PEERS)).into_iter().map(|item| peer(s, &item, secret_file.is_some()));
        Ok(Some(SelfManaged {
            peers: peers.collect::<Result<_, _>>().map_err(|rule| s.invalid(PEERS, &rule))?,
            size,
            secret_file,
            uses_host_name: !s.is_set("name") || s.text("name").is_empty(),
            restore: restore(s)?,
            moment: moment(s)?,
            identity_file: path(s, "ringd-backup-identity-file"),
        }))
    }
}

/// Whoever reaches the peer port can replace members, so it must authenticate.
fn check_credentials(s: &Settings, has_secret: bool) -> Result<(), UsageError> {
    let has_certificate = path(s, "peer-cert-file").is_some();
    let has_authority = path(s, "peer-trusted-ca-file").is_some();
    if has_secret && (has_certificate || has_authority || s.bool("peer-auto-tls")) {
        return Err(err(format!("give either --{SECRET} or peer certificates, not both")));
    }
    if !(has_secret || (has_certificate && has_authority)) {
        return Err(err(format!(
            "--{PEERS} needs --{SECRET}, or --peer-cert-file, --peer-key-file and --peer-trusted-ca-file"
        )));
    }
    Ok(())
}

/// Listens on all addresses, and advertises the listeners. The shell replaces a wildcard by the machine's address.
fn set_default_urls(s: &mut Settings, has_secret: bool) -> Result<(), UsageError> {
    let has_client_tls = path(s, "cert-file").is_some() || s.bool("auto-tls");
    let clients = if has_client_tls { "https://0.0.0.0:2379" } else { "http://0.0.0.0:2379" };
    for (listen, default, advertise) in [
        ("listen-client-urls", clients, "advertise-client-urls"),
        ("listen-peer-urls", "https://0.0.0.0:2380", "initial-advertise-peer-urls"),
    ] {
        if !s.is_set(listen) {
            set(s, listen, default.to_owned())?;
        }
        if !s.is_set(advertise) {
            // A loopback listener beside another one is for local tools.
            let urls = s.urls(listen);
            let is_local = |url: &&Url| matches!(url.host(), "localhost" | "127.0.0.1" | "::1");
            let url = urls.iter().find(|url| !is_local(url)).or(urls.first());
            set(s, advertise, url.map(Url::to_string).unwrap_or_default())?;
        }
    }
    for flag in ["listen-peer-urls", "initial-advertise-peer-urls"] {
        let urls =
            s.urls(flag).into_iter().map(|url| secured(url, has_secret).map(|it| it.to_string()));
        let urls: Vec<String> =
            urls.collect::<Result<_, _>>().map_err(|rule| s.invalid(flag, &rule))?;
        set(s, flag, urls.join(","))?;
    }
    Ok(())
}

fn set(s: &mut Settings, flag: &str, text: String) -> Result<(), UsageError> {
    let (at, spelling) = flags::find(flag).expect("a flag of the table");
    s.set(at, spelling, Source::Flag(flag.to_owned()), text)
}

/// Returns the peer URL with TLS. Only with a secret may it have been given without.
fn secured(url: Url, has_secret: bool) -> Result<Url, String> {
    match url.as_str().split_once(':') {
        _ if url.is_tls() => Ok(url),
        Some((scheme, rest)) if has_secret => Url::parse(&format!("{scheme}s:{rest}")),
        _ => Err(format!("peer URLs must use https with --{PEERS} and certificates: {url}")),
    }
}

fn peer(s: &Settings, item: &str, has_secret: bool) -> Result<Peer, String> {
    if item.contains('=') {
        return Err(format!("give URLs without the names of the members: {item}"));
    }
    let checked = |url: Url| url.check_host().map(|()| url);
    if item.contains("://") {
        return Ok(Peer::Url(checked(secured(Url::parse(item)?, has_secret)?)?));
    }
    let port = s.urls("listen-peer-urls").into_iter().find_map(|url| match url.address {
        Address::Tcp { port, .. } => Some(port),
        Address::Unix { .. } => None,
    });
    let with_port = || Url::parse(&format!("https://{item}:{}", port.unwrap_or(2380)));
    let url = Url::parse(&format!("https://{item}")).or_else(|_| with_port());
    let url = url.ok().filter(|_| !item.contains(char::is_whitespace));
    Ok(Peer::Name(checked(url.ok_or_else(|| format!("{item} is neither a URL nor a DNS name"))?)?))
}

fn restore(s: &Settings) -> Result<RestoreBackup, UsageError> {
    let text = s.text(RESTORE).trim().to_lowercase();
    if !text.is_empty() && s.text("ringd-backup-url").trim().is_empty() {
        return Err(err(format!("--{RESTORE} needs --ringd-backup-url")));
    }
    match text.as_str() {
        "" => Ok(RestoreBackup::Stop),
        "none" => Ok(RestoreBackup::Ignore),
        "latest" => Ok(RestoreBackup::Latest),
        "if-present" => Ok(RestoreBackup::IfPresent),
        id if id.len() <= 16 && id.bytes().all(|it| it.is_ascii_hexdigit()) => {
            Ok(RestoreBackup::Timeline(text))
        }
        _ => Err(s.invalid(RESTORE, "must be latest, if-present, none, or the ID of a timeline")),
    }
}

fn moment(s: &Settings) -> Result<RestoreMoment, UsageError> {
    let given = |flag: &str| Some(s.text(flag).trim()).filter(|it| !it.is_empty());
    let is_restoring = matches!(restore(s)?, RestoreBackup::Latest | RestoreBackup::Timeline(_));
    // A script with an unset variable would otherwise restore the latest state.
    if let Some(flag) = MOMENT_FLAGS.into_iter().find(|it| s.is_set(it))
        && is_restoring
        && given(TO_TIME).or(given(TO_REVISION)).is_none()
    {
        return Err(err(format!("--{flag} is empty; to restore the latest state, leave it out")));
    }
    let Some(flag) = [TO_TIME, TO_REVISION, RANGE].into_iter().find(|it| given(it).is_some())
    else {
        return Ok(RestoreMoment::default());
    };
    // With `if-present`, a volume that is not mounted would give an empty cluster instead.
    if !is_restoring {
        return Err(err(format!("--{flag} needs --{RESTORE} with latest or the ID of a timeline")));
    }
    if given(TO_TIME).and(given(TO_REVISION)).is_some() {
        return Err(err(format!("give --{TO_TIME} or --{TO_REVISION}, but not both")));
    }
    let number = |flag: &str| {
        let read = |text: &str| text.parse::<i64>().ok().filter(|it| *it > 0);
        given(flag)
            .map(|it| read(it).ok_or_else(|| s.invalid(flag, "must be a positive number")))
            .transpose()
    };
    let unix_ms = given(TO_TIME).map(|text| {
        let time = text.replace(" UTC", "Z").parse::<jiff::Timestamp>().ok();
        let rule = "needs a date and a zone, as in 2026-12-24T14:05:00Z, so that all members mean the same time";
        time.and_then(|it| it.as_millisecond().try_into().ok()).ok_or_else(|| s.invalid(TO_TIME, rule))
    });
    Ok(RestoreMoment {
        unix_ms: unix_ms.transpose()?,
        revision: number(TO_REVISION)?,
        range: given(RANGE).map(str::to_owned),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Command, Config};

    fn parse(flags: &str) -> Result<(Config, SelfManaged), String> {
        match Config::parse_extended(flags.split(' '), [("", ""); 0])
            .map_err(|it| it.to_string())?
        {
            (Command::Run(config), extensions) => {
                Ok((*config, extensions.self_managed.expect("peers")))
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn three_flags_are_enough() {
        let (config, managed) =
            parse("--ringd-peers=ringd,x:99,http://m1:2380 --ringd-cluster-size=3 --ringd-join-secret-file=s").unwrap();
        let url = |text| Url::parse(text).unwrap();
        let names = [url("https://ringd:2380"), url("https://x:99")].map(Peer::Name);
        assert_eq!(managed.peers, [&names[..], &[Peer::Url(url("https://m1:2380"))]].concat());
        assert_eq!(config.initial_advertise_peer_urls, [url("https://0.0.0.0:2380")]);
        assert_eq!(config.advertise_client_urls, [url("http://0.0.0.0:2379")]);
        assert!(managed.uses_host_name);
    }

    #[test]
    fn wrong_flags_are_named() {
        let (peers, secret) =
            ("--ringd-peers=x --ringd-cluster-size=3", "--ringd-join-secret-file=s");
        let certificates = "--peer-cert-file=c --peer-key-file=k";
        let restores = format!("{peers} {secret} --ringd-backup-url=x --ringd-restore-backup");
        for (flags, cause) in [
            (format!("{restores}=if-present --ringd-restore-to-revision=5"), "with latest or"),
            (format!("{restores}=latest --ringd-restore-to-time=2026-12-24T14:05"), "a zone"),
            (format!("{restores}=latest --ringd-restore-to-revision=0"), "positive"),
            (format!("{restores}=latest --ringd-restore-to-time="), "is empty"),
            (secret.to_owned(), "needs --ringd-peers"),
            (peers.to_owned(), "needs --ringd-join-secret-file"),
            (format!("{peers} {certificates}"), "--peer-trusted-ca-file"),
            (format!("{peers} {secret} {certificates}"), "not both"),
            (
                format!(
                    "{peers} {certificates} --peer-trusted-ca-file=a --listen-peer-urls=http://[::]:1"
                ),
                "use https",
            ),
            (format!("{peers} {secret} --ringd-cluster-size=2"), "1, 3, 5 or 7"),
            (format!("{peers} {secret} --initial-cluster=a=http://a:1"), "takes the place of"),
            (format!("{peers} {secret} --ringd-peers=a=http://a:1"), "without the names"),
            (format!("{peers} {secret} --ringd-peers=a/b"), "neither a URL nor a DNS name"),
            (format!("{peers} {secret} --ringd-restore-backup=latest"), "needs --ringd-backup-url"),
            (
                format!("{peers} {secret} --ringd-backup-url=x --ringd-restore-backup=true"),
                "latest, if-present, none, or",
            ),
        ] {
            let error = parse(&flags).unwrap_err();
            assert!(error.contains(cause), "{flags}: {error}");
        }
    }
}
