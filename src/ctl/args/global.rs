//! Global options, read from the command line and the environment.

use std::ffi::OsString;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{ArgAction, ArgMatches, Args, Command};

use crate::client::Endpoint;
use crate::config::read_duration;
use crate::ctl::failure::Failure;

/// Default for `--command-timeout`.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
const ENV_PREFIX: &str = "ETCDCTL_";
/// `ETCDCTL_*` environment variables that are valid although they correspond to no global option. `ringd ctl` does not
/// warn about them as unknown variables.
const ENV_OTHERS: [&str; 4] =
    ["ETCDCTL_API", "ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END", ENV_CLUSTER];
/// The environment variable that sets `--cluster`, an option of the `endpoint` commands only.
pub const ENV_CLUSTER: &str = "ETCDCTL_CLUSTER";

#[derive(Clone, Debug, Args)]
pub struct Global {
    /// Servers, separated by commas: HOST:PORT, also with http://, https:// or unix:// in front
    #[arg(
        long,
        global = true,
        hide = true,
        value_delimiter = ',',
        default_value = "127.0.0.1:2379",
        value_name = "ENDPOINTS"
    )]
    pub endpoints: Vec<String>,
    /// Output format: simple, fields, json, table, protobuf
    #[arg(
        long,
        short = 'w',
        global = true,
        hide = true,
        default_value = "simple",
        value_name = "FORMAT"
    )]
    pub write_out: String,
    /// Write keys and values in hexadecimal
    #[arg(long, global = true, hide = true)]
    pub hex: bool,
    /// Log connections and requests to standard error
    #[arg(long, global = true, hide = true)]
    pub debug: bool,

    /// Time limit of a command [default: 5s; snapshot save: none]
    #[arg(long, global = true, hide = true, value_parser = duration, value_name = "TIME")]
    pub command_timeout: Option<Duration>,
    /// Time limit for connecting to one endpoint; 0s means none
    #[arg(long, global = true, hide = true, value_parser = duration, default_value = "2s", value_name = "TIME")]
    pub dial_timeout: Duration,
    /// Idle time before a keepalive ping is sent; values below 10s count as 10s
    #[arg(long, global = true, hide = true, value_parser = duration, default_value = "2s", value_name = "TIME")]
    pub keepalive_time: Duration,
    /// Time limit for the answer to such a ping
    #[arg(long, global = true, hide = true, value_parser = duration, default_value = "6s", value_name = "TIME")]
    pub keepalive_timeout: Duration,
    /// Maximum size of a request in bytes; 0 means 2 MiB
    #[arg(long, global = true, hide = true, default_value = "0", value_name = "BYTES")]
    pub max_request_bytes: usize,
    /// Maximum size of a response in bytes; 0 means 2 GiB
    #[arg(long, global = true, hide = true, default_value = "0", value_name = "BYTES")]
    pub max_recv_bytes: usize,

    /// CA file for verifying the servers; endpoints without a scheme then use TLS
    #[arg(long, global = true, hide = true, value_name = "FILE")]
    pub cacert: Option<OsString>,
    /// Client certificate file
    #[arg(long, global = true, hide = true, value_name = "FILE")]
    pub cert: Option<OsString>,
    /// Private key file of the client certificate
    #[arg(long, global = true, hide = true, value_name = "FILE")]
    pub key: Option<OsString>,
    /// Connect without TLS if an endpoint has no scheme and no certificate is given
    #[arg(
        long,
        global = true,
        hide = true,
        num_args = 0..=1,
        require_equals = true,
        default_value = "true",
        default_missing_value = "true",
        value_parser = boolean,
        action = ArgAction::Set,
        value_name = "BOOL"
    )]
    pub insecure_transport: bool,
    /// Do not verify the servers' certificates: for tests only
    #[arg(long, global = true, hide = true)]
    pub insecure_skip_tls_verify: bool,

    /// Authenticate as NAME or NAME:PASSWORD; a missing password is prompted for
    #[arg(long, global = true, hide = true, default_value = "", value_name = "USER")]
    pub user: String,
    /// Password of the user
    #[arg(long, global = true, hide = true, default_value = "", value_name = "PASSWORD")]
    pub password: String,
    /// JSON Web Token to authenticate with, instead of a user and password
    #[arg(long, global = true, hide = true, default_value = "", value_name = "TOKEN")]
    pub auth_jwt_token: String,

    /// Domain whose DNS SRV records list the endpoints
    #[arg(
        long,
        short = 'd',
        global = true,
        hide = true,
        default_value = "",
        value_name = "DOMAIN"
    )]
    pub discovery_srv: String,
    /// Suffix of the service name in these records
    #[arg(long, global = true, hide = true, default_value = "", value_name = "NAME")]
    pub discovery_srv_name: String,
    /// Accept non-TLS endpoints from the DNS SRV lookup of --discovery-srv
    #[arg(
        long,
        global = true,
        hide = true,
        num_args = 0..=1,
        require_equals = true,
        default_value = "true",
        default_missing_value = "true",
        value_parser = boolean,
        action = ArgAction::Set,
        value_name = "BOOL"
    )]
    pub insecure_discovery: bool,
}

/// The user name to authenticate with, and the password if one was given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Password {
    Given(String, String),
    /// Only the user name was given, so the command must prompt for the password.
    Ask(String),
}

impl Password {
    /// Interprets `--user` and `--password`. Returns `None` if no user is given.
    pub fn of(user: &str, password: &str) -> Option<Password> {
        if user.is_empty() {
            return None;
        }
        Some(match (password, user.split_once(':')) {
            ("", Some((name, password))) => Password::Given(name.to_owned(), password.to_owned()),
            ("", None) => Password::Ask(user.to_owned()),
            // With `--password`, a colon is part of the name.
            (password, _) => Password::Given(user.to_owned(), password.to_owned()),
        })
    }
}

impl Global {
    pub fn command_timeout(&self) -> Duration {
        self.command_timeout.unwrap_or(COMMAND_TIMEOUT)
    }

    /// Whether endpoints without a scheme use TLS.
    pub fn prefers_tls(&self) -> bool {
        let has_files = self.cacert.is_some() || self.cert.is_some() || self.key.is_some();
        has_files || !self.insecure_transport
    }

    pub fn endpoints(&self) -> Result<Vec<Endpoint>, Failure> {
        self.read_endpoints(&self.endpoints)
    }

    pub fn read_endpoints(&self, texts: &[String]) -> Result<Vec<Endpoint>, Failure> {
        let read = |text: &String| Endpoint::parse(text, self.prefers_tls());
        let endpoints: Result<Vec<_>, _> = texts.iter().map(read).collect();
        let endpoints = endpoints.map_err(Failure::arguments)?;
        if endpoints.is_empty() {
            return Err(Failure::arguments("at least one endpoint is required in client config"));
        }
        Ok(endpoints)
    }

    pub fn check_files(&self) -> Result<(), Failure> {
        let files = [("cert", &self.cert), ("key", &self.key), ("cacert", &self.cacert)];
        for (name, file) in files {
            if file.as_ref().is_some_and(|path| path.is_empty()) {
                let text = format!("empty string is passed to --{name} option");
                return Err(Failure::arguments(text));
            }
        }
        Ok(())
    }
}

/// Converts `ETCDCTL_*` variables to command-line arguments. Also returns warnings about unknown or invalid variables.
pub fn from_environment(
    command: &Command,
    matches: &ArgMatches,
    env: &[(OsString, OsString)],
) -> Result<(Vec<OsString>, Vec<String>), Failure> {
    // clap passes global options down, so the innermost subcommand sees them wherever they were written.
    let mut deepest = matches;
    while let Some((_, next)) = deepest.subcommand() {
        deepest = next;
    }
    let globals: Vec<_> = command.get_arguments().filter(|arg| arg.is_global_set()).collect();
    let (mut args, mut warnings) = (Vec::new(), Vec::new());
    for (name, value) in env.iter().filter(|(_, value)| !value.is_empty()) {
        let Some(variable) = name.to_str().filter(|name| name.starts_with(ENV_PREFIX)) else {
            continue;
        };
        let long = variable[ENV_PREFIX.len()..].to_ascii_lowercase().replace('_', "-");
        let Some(arg) = globals.iter().find(|arg| arg.get_long() == Some(&long)) else {
            if !ENV_OTHERS.contains(&variable) {
                warnings.push(format!("unrecognized environment variable {variable}"));
            }
            continue;
        };
        if deepest.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine) {
            let text = format!("--{long} is given, and so is the environment variable {variable}");
            return Err(
                Failure::error(text).with_hint(format!("unset {variable}, or leave out --{long}"))
            );
        }
        let mut given = OsString::from(format!("--{long}="));
        given.push(value);
        let given = match (arg.get_action(), value.to_str().map(boolean)) {
            // clap accepts no value for a switch, so true becomes the bare flag, and false nothing.
            (ArgAction::SetTrue, Some(Ok(true))) => Some(OsString::from(format!("--{long}"))),
            (ArgAction::SetTrue, Some(Ok(false))) => continue,
            (ArgAction::SetTrue, _) => None,
            _ => Some(given),
        };
        // Try the value on a command without arguments, so that a bad variable is a warning and not a usage error.
        let harmless = command.has_subcommands().then(|| OsString::from("version"));
        let line =
            |given: &OsString| [OsString::new(), given.clone()].into_iter().chain(harmless.clone());
        match given.filter(|given| command.clone().try_get_matches_from(line(given)).is_ok()) {
            Some(given) => args.push(given),
            None => warnings
                .push(format!("{variable} is ignored: its value cannot be used for --{long}")),
        }
    }
    Ok((args, warnings))
}

/// Parses a boolean like Go's `strconv.ParseBool`.
pub fn boolean(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(format!("strconv.ParseBool: parsing {text:?}: invalid syntax")),
    }
}

pub(super) fn duration(text: &str) -> Result<Duration, String> {
    let ns = read_duration(text)?;
    u64::try_from(ns).map(Duration::from_nanos).map_err(|_| "must not be negative".to_owned())
}
