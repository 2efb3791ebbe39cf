//! The checks that precede every HTTP request on a client port: the `Host` allowlist, and CORS.

use std::borrow::Cow;

use super::{Fields, Request, Response};
use crate::rpc::transport::connection::Connection;
use crate::rpc::{Core, ListenerKind};

/// The allowed origins (`--cors`) and hosts (`--host-whitelist`). An empty list allows all.
#[derive(Clone, Debug, Default)]
pub struct Access {
    pub origins: Vec<String>,
    pub hosts: Vec<String>,
}

impl Access {
    fn allows(list: &[String], one: &str) -> bool {
        list.is_empty() || list.iter().any(|allowed| allowed == "*" || allowed == one)
    }

    /// The CORS response headers for the request's origin. Empty if the origin is not allowed.
    fn cors(&self, request: &Request) -> Fields {
        let origin = request.field("origin").map(|origin| String::from_utf8_lossy(origin));
        let origin = match origin {
            _ if Access::allows(&self.origins, "*") => Cow::Borrowed("*"),
            Some(origin) if Access::allows(&self.origins, &origin) => {
                Cow::Owned(origin.into_owned())
            }
            _ => return Fields::new(),
        };
        vec![
            ("Access-Control-Allow-Headers", "accept, content-type, authorization".into()),
            ("Access-Control-Allow-Methods", "POST, GET, OPTIONS, PUT, DELETE".into()),
            ("Access-Control-Allow-Origin", origin),
        ]
    }

    /// Returns an error response if the `Host` header is not allowed. This prevents DNS rebinding (CVE-2018-5702).
    fn refusal(&self, request: &Request) -> Option<Response> {
        let host = match request.host.rsplit_once(':') {
            // Check for digits, because an IPv6 address without a port contains colons too.
            Some((host, port)) if port.bytes().all(|c| c.is_ascii_digit()) => host,
            _ => &request.host,
        };
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let text = || {
            let host = String::from_utf8_lossy(crate::grpc::quoted_part(host.as_bytes()));
            format!(
                "\netcd received your request, but the Host header was unrecognized.\n\n\
                 To fix this, choose one of the following options:\n\
                 - Enable TLS, then any HTTPS request will be allowed.\n\
                 - Add the hostname you want to use to the whitelist in settings.\n  \
                 - e.g. etcd --host-whitelist {host:?}\n\n\
                 This requirement has been added to help prevent \"DNS Rebinding\" attacks \
                 (CVE-2018-5702).\n\n"
            )
        };
        (!Access::allows(&self.hosts, host)).then(|| Response::text(421, text()))
    }
}

/// The result of the host and CORS check.
pub enum HostCheck {
    /// The request may proceed. Its response gets these CORS headers.
    Passed(Fields),
    Responded(Response),
}

impl Core {
    /// Checks that a request's `Host` header is allowed, and builds the response to a CORS preflight request. etcd does
    /// the same on its client ports.
    pub(crate) fn check_host(&self, request: &Request, connection: &Connection) -> HostCheck {
        if connection.kind == ListenerKind::Metrics {
            return HostCheck::Passed(Fields::new());
        }
        // TLS already prevents DNS rebinding: the certificate would not match the attacker's host name.
        let refusal = self.options.access.refusal(request).filter(|_| !connection.is_secure);
        if let Some(refusal) = refusal {
            tracing::warn!(
                host = request.host,
                "rejecting HTTP request to prevent DNS rebinding attacks"
            );
            return HostCheck::Responded(refusal);
        }
        let cors = self.options.access.cors(request);
        if request.method == "OPTIONS" {
            return HostCheck::Responded(Response {
                status: 200,
                fields: cors,
                ..Response::default()
            });
        }
        HostCheck::Passed(cors)
    }
}
