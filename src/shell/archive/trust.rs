//! An HTTP client that trusts the certificates in one file. As in Go, a server's own certificate may be among them,
//! which the default client refuses if it has `CA:TRUE`.

use std::path::Path;
use std::time::Duration;

use object_store::client::{HttpClient, HttpConnector, ReqwestConnector};
use object_store::{ClientConfigKey as Key, ClientOptions};
use rustls::ClientConfig;

use super::options::is_true;
use crate::archive::moment;
use crate::tls::{Content, Contents, Material, Policy, Rules};

type Failure = Box<dyn std::error::Error + Send + Sync>;

#[derive(Clone, Debug)]
pub(super) struct Trust {
    name: String,
    pem: Vec<u8>,
}

impl Trust {
    pub fn read(path: &Path) -> Result<Trust, String> {
        let name = crate::redact::secret_path(path);
        let pem = std::fs::read(path).map_err(|error| format!("{name}: {error}"))?;
        let trust = Trust { name, pem };
        trust.config("").map(|_| trust)
    }

    /// Also trusts the certificates in the PEM text `more`.
    fn config(&self, more: &str) -> Result<ClientConfig, String> {
        let (path, bytes) = (self.name.clone(), [&self.pem, &b"\n"[..], more.as_bytes()].concat());
        let contents = Contents { trusted: Some(Content { path, bytes }), ..Contents::default() };
        let material = Material::new(&contents, &Rules::default(), &Policy::default())?;
        Ok(ClientConfig::clone(&material.client))
    }

    fn client(&self, options: &ClientOptions) -> Result<reqwest::Client, Failure> {
        let get = |key| options.get_config_value(&key);
        let duration = |key| -> Result<Option<Duration>, Failure> {
            let parsed = get(key).map(|text| moment::parse_length_ms(&text)).transpose()?;
            Ok(parsed.map(Duration::from_millis))
        };
        let mut builder = reqwest::Client::builder()
            .tls_backend_preconfigured(
                self.config(&get(Key::ProxyCaCertificate).unwrap_or_default())?,
            )
            .https_only(!get(Key::AllowHttp).is_some_and(|it| is_true(&it)))
            .user_agent(get(Key::UserAgent).unwrap_or("ringd".to_owned()))
            .http1_only();
        if let Some(timeout) = duration(Key::Timeout)? {
            builder = builder.timeout(timeout);
        }
        if let Some(timeout) = duration(Key::ConnectTimeout)? {
            builder = builder.connect_timeout(timeout);
        }
        if let Some(timeout) = duration(Key::ReadTimeout)? {
            builder = builder.read_timeout(timeout);
        }
        if let Some(url) = get(Key::ProxyUrl) {
            let excluded =
                get(Key::ProxyExcludes).and_then(|it| reqwest::NoProxy::from_string(&it));
            builder = builder.proxy(reqwest::Proxy::all(url)?.no_proxy(excluded));
        }
        Ok(builder.build()?)
    }
}

impl HttpConnector for Trust {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        if options.get_config_value(&Key::AllowInvalidCertificates).is_some_and(|it| is_true(&it)) {
            return ReqwestConnector::default().connect(options);
        }
        let client = self.client(options).map(HttpClient::new);
        client.map_err(|source| object_store::Error::Generic { store: "HTTP", source })
    }
}
