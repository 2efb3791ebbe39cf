//! Unary gRPC calls over mutual TLS. Every failure is an error, because members fail all the time.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use prost::Message;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::client::frame;
use crate::tls::Pki;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// A client of one process. It connects again after a failed call.
#[derive(Clone)]
pub struct Caller {
    address: SocketAddr,
    tls: TlsConnector,
    connection: Option<SendRequest<Bytes>>,
}

impl Caller {
    /// The client shows the certificate named `file`.
    pub fn new(address: SocketAddr, pki: &Pki, file: &str) -> Caller {
        let read = |file: &str| CertificateDer::from_pem_file(pki.path(file)).expect("PEM");
        let key = PrivateKeyDer::from_pem_file(pki.path(&format!("{file}-key.pem"))).expect("PEM");
        let mut roots = RootCertStore::empty();
        roots.add(read("ca.pem")).expect("an authority");
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions of TLS")
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![read(&format!("{file}.pem"))], key)
            .expect("a key that fits");
        config.alpn_protocols = vec![b"h2".to_vec()];
        Caller { address, tls: Arc::new(config).into(), connection: None }
    }

    /// Calls a method of `etcdserverpb`, such as `KV/Put`.
    pub async fn call<A: Message + Default>(
        &mut self,
        method: &str,
        request: &impl Message,
    ) -> Result<A, String> {
        let response = tokio::time::timeout(CALL_TIMEOUT, self.exchange(method, request)).await;
        let response = response.unwrap_or_else(|late| Err(late.into()));
        response.map_err(|error| format!("{method} at {}: {error}", self.address))
    }

    async fn connect(&self) -> Result<SendRequest<Bytes>, Box<dyn Error>> {
        let tcp = TcpStream::connect(self.address).await?;
        tcp.set_nodelay(true)?;
        let tls = self.tls.connect(self.address.ip().into(), tcp).await?;
        let (sender, connection) = h2::client::handshake(tls).await?;
        tokio::spawn(connection);
        Ok(sender)
    }

    async fn exchange<A: Message + Default>(
        &mut self,
        method: &str,
        request: &impl Message,
    ) -> Result<A, Box<dyn Error>> {
        let sender = match self.connection.take() {
            Some(sender) => sender,
            None => self.connect().await?,
        };
        let mut sender = sender.ready().await?;
        let head = http::Request::post(format!("https://{}/etcdserverpb.{method}", self.address))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        let (response, mut stream) = sender.send_request(head.body(())?, false)?;
        stream.send_data(frame(&request.encode_to_vec()), true)?;
        let (head, mut body) = response.await?.into_parts();
        let mut bytes = Vec::new();
        while let Some(chunk) = body.data().await {
            let chunk = chunk?;
            body.flow_control().release_capacity(chunk.len())?;
            bytes.extend_from_slice(&chunk);
        }
        let status = body.trailers().await?.unwrap_or(head.headers);
        if status.get("grpc-status").is_none_or(|code| code != "0") {
            return Err(format!("{:?}", status.get("grpc-message")).into());
        }
        self.connection = Some(sender);
        Ok(A::decode(bytes.get(5..).ok_or("no message")?)?)
    }
}
