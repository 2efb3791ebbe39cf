//! Parses the server addresses of `--endpoints`.

use crate::config::Address;

/// A server address: `host:port`, `http://host:port`, `https://host:port`, `unix:///path` or `unixs:///path`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The endpoint as the user wrote it.
    pub text: String,
    pub address: Address,
    pub is_tls: bool,
}

impl Endpoint {
    /// Parses an endpoint. One without a scheme uses TLS if `prefers_tls` is set, as etcd's clients do when they are
    /// given certificates.
    pub fn parse(text: &str, prefers_tls: bool) -> Result<Endpoint, String> {
        let text = text.trim();
        let form = || format!("endpoint {text:?} does not have the form HOST:PORT");
        let (scheme, rest) = match text.split_once(':') {
            // Unix endpoints may omit the slashes (`unix:path`). For others, only `://` tells a scheme from a host.
            Some((scheme @ ("unix" | "unixs"), path)) => (scheme, path),
            _ => text.split_once("://").unwrap_or(("", text)),
        };
        let is_tls = match scheme {
            "https" | "unixs" => true,
            "http" => false,
            "" | "unix" => prefers_tls,
            other => return Err(format!("endpoint {text:?}: there is no scheme {other:?}")),
        };
        if scheme.starts_with("unix") {
            let path = rest.strip_prefix("//").unwrap_or(rest).to_owned();
            let address = Address::Unix { path };
            return Ok(Endpoint { text: text.to_owned(), address, is_tls });
        }
        let place = rest.split('/').next().unwrap_or_default();
        let (host, port) = place.rsplit_once(':').ok_or_else(form)?;
        let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        // Without brackets, the last group of an IPv6 address would be taken for the port.
        if (bare.is_none() && host.contains(':')) || host.contains('@') {
            return Err(form());
        }
        let host = match bare.unwrap_or(host) {
            "" => "localhost",
            host => host,
        };
        let address =
            Address::Tcp { host: host.to_owned(), port: port.parse().map_err(|_| form())? };
        Ok(Endpoint { text: text.to_owned(), address, is_tls })
    }

    /// Host name that the server's certificate must be valid for.
    pub fn host(&self) -> &str {
        match &self.address {
            Address::Tcp { host, .. } => host,
            Address::Unix { path } => path.rsplit('/').next().unwrap_or(path),
        }
    }

    /// Value of the `:authority` header for requests to this endpoint.
    pub fn authority(&self) -> String {
        match &self.address {
            Address::Tcp { host, port } if host.contains(':') => format!("[{host}]:{port}"),
            Address::Tcp { host, port } => format!("{host}:{port}"),
            Address::Unix { .. } => "localhost".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_parse_as_in_etcd_clients() {
        let table = [
            ("127.0.0.1:2379", false, "127.0.0.1", "127.0.0.1:2379"),
            (" https://a.example:1/ ", true, "a.example", "a.example:1"),
            ("http://[::1]:2379/x", false, "::1", "[::1]:2379"),
            (":2379", false, "localhost", "localhost:2379"),
            ("unix:///run/etcd.sock", false, "etcd.sock", "localhost"),
            ("unixs://etcd.sock:0", true, "etcd.sock:0", "localhost"),
        ];
        for (text, is_tls, host, authority) in table {
            let endpoint = Endpoint::parse(text, false).unwrap();
            assert_eq!((endpoint.is_tls, endpoint.host()), (is_tls, host), "{text}");
            assert_eq!(endpoint.authority(), authority, "{text}");
        }
        for wrong in ["", "nowhere", "a:b", "a:70000", "::1:2379", "ftp://a:1"] {
            assert!(Endpoint::parse(wrong, false).is_err(), "{wrong}");
        }
    }

    #[test]
    fn certificates_enable_tls_for_endpoints_without_a_scheme() {
        let is_tls = |text| Endpoint::parse(text, true).unwrap().is_tls;
        assert!(is_tls("a:1") && is_tls("unix:///a") && !is_tls("http://a:1"));
    }
}
