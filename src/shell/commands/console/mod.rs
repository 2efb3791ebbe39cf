//! `ringd console`: a read-only web page on loopback, which shows a cluster with the credentials of `ringd ctl`.
//!
//! ```text
//! http.rs      the server, with its checks of the token and the host
//! api.rs       the JSON that the page asks for
//! members.rs   the members, their status and their statistics
//! page/        the page, embedded as it is
//! ```

mod api;
mod http;
mod members;

use std::ffi::OsString;
use std::net::{SocketAddr, TcpListener};
use std::process::ExitCode;

use super::ctl::Context;
use super::out;
use crate::ctl::args::{self, Console};
use crate::ctl::failure::Failure;
use crate::shell::disk::files;

/// Runs the command until it is interrupted. `args`: the arguments after `console`.
pub fn run(args: impl Iterator<Item = OsString>) -> ExitCode {
    let env: Vec<_> = std::env::vars_os().collect();
    let ended =
        args::parse_own::<Console>("ringd console", args.collect(), &env).and_then(|parsed| {
            match parsed {
                Err(help) => {
                    out::print(help);
                    Ok(())
                }
                Ok((console, warnings)) => {
                    warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
                    serve(&console)
                }
            }
        });
    ended.map_or_else(
        |failure| {
            eprintln!("{failure}");
            ExitCode::from(failure.code)
        },
        |()| ExitCode::SUCCESS,
    )
}

fn serve(console: &Console) -> Result<(), Failure> {
    let api = api::Api::new(Context::new(&console.global)?)?;
    let address = SocketAddr::from(([127, 0, 0, 1], console.port));
    let failed = |error| Failure::error(format!("cannot listen on {address}: {error}"));
    let listener = TcpListener::bind(address).map_err(failed)?;
    let token: [u8; 16] =
        files::random().map_err(|error| Failure::error(format!("/dev/urandom: {error}")))?;
    let token = format!("{:032x}", u128::from_be_bytes(token));
    let url = format!("http://{}/{token}/", listener.local_addr().map_err(failed)?);
    out::print(match &*console.global.write_out {
        "json" => format!("{}\n", serde_json::json!({ "url": url })),
        _ => format!(
            "Open {url}\nWhoever has this URL sees what your credentials may read. Ctrl-C ends the console.\n"
        ),
    });
    http::serve(&listener, token, api)
}
