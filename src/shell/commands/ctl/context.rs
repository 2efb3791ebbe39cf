//! State shared by all `ctl` commands: the global options, a client and a printer.

use std::path::Path;
use std::time::Instant;

use prost::Message;

use super::password;
use crate::client::{Endpoint, Method};
use crate::ctl::args::{Global, Password};
use crate::ctl::failure::{EXIT_CONNECTION, EXIT_ERROR, Failure};
use crate::ctl::hint;
use crate::ctl::print::{CommandResult, Printer, Text};
use crate::proto::etcdserverpb as pb;
use crate::shell::client::error::Error;
use crate::shell::client::{Client, Files, KEEPALIVE_TIME_MIN, Login, Settings};
use crate::shell::commands::out;
use crate::shell::startup::srv;

pub struct Context {
    pub global: Global,
    pub client: Client,
    pub printer: Printer,
}

impl Context {
    pub fn new(global: &Global) -> Result<Context, Failure> {
        global.check_files()?;
        let printer = Printer::new(&global.write_out, global.hex).ok_or_else(|| {
            Failure::feature("unsupported output format")
                .with_hint("simple, fields, json, table and protobuf are there")
        })?;
        let endpoints = match discovered(global)? {
            found if found.is_empty() => global.endpoints()?,
            found => global.read_endpoints(&found)?,
        };
        let login = login(&global.auth_jwt_token, &global.user, &global.password, "Password: ")?;
        let client = Client::new(settings(global, endpoints, login)?);
        Ok(Context { global: global.clone(), client, printer })
    }

    /// The deadline for a request that starts now: now plus `--command-timeout`.
    pub fn until(&self) -> Instant {
        Instant::now() + self.global.command_timeout()
    }

    pub fn call<R: Message + Default>(
        &mut self,
        method: Method,
        request: &impl Message,
    ) -> Result<R, Failure> {
        self.try_call(method, request).map_err(|error| failure(EXIT_ERROR, &error))
    }

    pub fn try_call<R: Message + Default>(
        &mut self,
        method: Method,
        request: &impl Message,
    ) -> Result<R, Error> {
        let until = self.until();
        self.client.call(method, request, until)
    }

    /// Builds settings for a client of the given `endpoints`, with this command's global options and credentials.
    pub fn settings_for(&self, endpoints: Vec<Endpoint>) -> Result<Settings, Failure> {
        settings(&self.global, endpoints, self.client.settings().login.clone())
    }

    /// The endpoints from the command line or, if `of_cluster` is set, the client URLs of all members.
    pub fn endpoints(&mut self, of_cluster: bool) -> Result<Vec<Endpoint>, Failure> {
        if !of_cluster {
            return Ok(self.client.settings().endpoints.clone());
        }
        let request = pb::MemberListRequest { linearizable: true };
        let members = self.try_call::<pb::MemberListResponse>(Method::MemberList, &request);
        let members = members.map_err(|error| {
            let mut failure = failure(EXIT_ERROR, &error);
            let what = "failed to fetch endpoints from etcd cluster member list";
            failure.text = format!("{what}: {}", failure.text);
            failure
        })?;
        let urls: Vec<_> = members.members.into_iter().flat_map(|one| one.client_urls).collect();
        self.global.read_endpoints(&urls)
    }

    pub fn show(&self, response: &CommandResult<'_>) -> Result<(), Failure> {
        let mut text = Text::default();
        self.printer.print(response, &mut text).map_err(Failure::feature)?;
        out::write(&text.out);
        eprint!("{}", String::from_utf8_lossy(&text.err));
        Ok(())
    }
}

/// Converts a client error into etcdctl's error message, with a hint on what to do next.
pub fn failure(code: u8, error: &Error) -> Failure {
    // etcdctl logs in while it connects, so a failed login has the exit code of a failed connection.
    let code = if matches!(error, Error::Login(_)) { EXIT_CONNECTION } else { code };
    let failure = Failure::new(code, error.to_string());
    let step = hint::after(error.cause().unwrap_or(&failure.text));
    match (error.cause(), step) {
        (Some(cause), Some(step)) => failure.with_hint(format!("{cause}; {step}")),
        (Some(cause), None) => failure.with_hint(cause),
        (None, Some(step)) => failure.with_hint(step),
        (None, None) => failure,
    }
}

/// Builds the credentials from the options. Prompts for the password if a user is given without one.
pub fn login(token: &str, user: &str, password: &str, prompt: &str) -> Result<Login, Failure> {
    if !token.is_empty() {
        return Ok(Login::Token(token.to_owned()));
    }
    Ok(match Password::of(user, password) {
        None => Login::Anonymous,
        Some(Password::Given(name, password)) => Login::Password { name, password },
        Some(Password::Ask(name)) => {
            let password = password::ask(prompt).map_err(Failure::error)?;
            Login::Password { name, password }
        }
    })
}

fn settings(global: &Global, endpoints: Vec<Endpoint>, login: Login) -> Result<Settings, Failure> {
    let files = Files {
        cert: global.cert.as_deref().map(Path::new),
        key: global.key.as_deref().map(Path::new),
        cacert: global.cacert.as_deref().map(Path::new),
        takes_any: global.insecure_skip_tls_verify,
    };
    let tls = files.read(&endpoints).map_err(Failure::arguments)?;
    // DNS responses can be forged, so the certificates must name the domain that the user gave, not the hosts found.
    let is_strict = !global.discovery_srv.is_empty() && !global.insecure_discovery;
    let usual = Settings::new(endpoints);
    // 0 stands for the default.
    let or = |bytes: usize, usual| if bytes == 0 { usual } else { bytes };
    Ok(Settings {
        tls,
        server_name: is_strict.then(|| global.discovery_srv.clone()),
        login,
        dial_timeout: global.dial_timeout,
        keepalive_time: global.keepalive_time.max(KEEPALIVE_TIME_MIN),
        keepalive_timeout: global.keepalive_timeout,
        request_bytes_max: or(global.max_request_bytes, usual.request_bytes_max),
        response_bytes_max: or(global.max_recv_bytes, usual.response_bytes_max),
        is_verbose: global.debug,
        ..usual
    })
}

/// Looks up the client endpoints in DNS SRV records. Returns an empty list if `--discovery-srv` is not set.
fn discovered(global: &Global) -> Result<Vec<String>, Failure> {
    if global.discovery_srv.is_empty() {
        return Ok(Vec::new());
    }
    let found = srv::client_endpoints(&global.discovery_srv, &global.discovery_srv_name);
    let mut found = found.map_err(Failure::error)?;
    if !global.insecure_discovery {
        found.retain(|endpoint| {
            let is_secure = !endpoint.starts_with("http://");
            if !is_secure {
                eprintln!("ignoring discovered insecure endpoint {endpoint:?}");
            }
            is_secure
        });
    }
    Ok(found)
}
