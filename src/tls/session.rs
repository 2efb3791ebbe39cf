//! One TLS connection, client or server side, without I/O: the caller passes bytes in and takes bytes out.

use std::io::{self, IoSlice, Read, Write};
use std::sync::Arc;

use rustls::client::ClientConnection;
use rustls::pki_types::ServerName;
use rustls::server::{ServerConfig, ServerConnection};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, Connection, Error, InvalidMessage,
    StreamOwned,
};

use super::Certificate;
use super::verify::Rejection;

#[derive(Debug)]
pub struct Session {
    connection: Connection,
    has_ended: bool,
}

impl Session {
    pub fn accept(config: Arc<ServerConfig>) -> Result<Session, Error> {
        ServerConnection::new(config).map(|connection| Session::new(connection.into()))
    }

    /// Starts a client session. The server's certificate must be valid for `host`.
    pub fn dial(config: Arc<ClientConfig>, host: &str) -> Result<Session, Error> {
        let name = ServerName::try_from(host.to_owned())
            .map_err(|_| Error::General(format!("{host:?} is not a host name")))?;
        ClientConnection::new(config, name).map(|connection| Session::new(connection.into()))
    }

    fn new(mut connection: Connection) -> Session {
        // The callers limit how much they write.
        connection.set_buffer_limit(None);
        Session { connection, has_ended: false }
    }

    /// Passes received ciphertext to rustls, and advances `bytes` past the part that rustls took. Call this until
    /// `bytes` is empty, and fetch all but 16 KiB of the plaintext with [`read`](Session::read) after each call. After an error, still
    /// send the bytes from [`Session::take_output`]: they hold the TLS alert that tells the remote side the reason.
    pub fn feed(&mut self, bytes: &mut &[u8]) -> Result<(), Error> {
        let taken = self.connection.read_tls(bytes);
        if taken.map_err(|error| Error::General(error.to_string()))? == 0 {
            // Discard any bytes that follow the end of the session.
            *bytes = &[];
        }
        let state = self.connection.process_new_packets()?;
        self.has_ended |= state.peer_has_closed();
        Ok(())
    }

    /// Copies decrypted data into `window`. Returns the number of bytes, 0 if none are available.
    pub fn read(&mut self, window: &mut [u8]) -> usize {
        // rustls reports "no data yet" as an error.
        self.connection.reader().read(window).unwrap_or(0)
    }

    /// Encrypts `plaintext` in place: afterwards the vector holds the TLS records to send. Panics if the handshake is
    /// not complete.
    pub fn seal(&mut self, plaintext: &mut Vec<u8>) -> Result<(), Error> {
        self.encrypt(&[IoSlice::new(plaintext)])?;
        plaintext.clear();
        self.take_output(plaintext);
        Ok(())
    }

    /// Encrypts `parts`, which share records, and adds those to the pending output. Panics if the handshake is not complete.
    pub(crate) fn encrypt(&mut self, parts: &[IoSlice<'_>]) -> Result<(), Error> {
        assert!(
            !self.connection.is_handshaking(),
            "no data is sent before the handshake is complete"
        );
        // Without a buffer limit, rustls takes less only if the session can carry no more.
        match self.connection.writer().write_vectored(parts) {
            Ok(taken) if taken == parts.iter().map(|part| part.len()).sum::<usize>() => Ok(()),
            Ok(_) => Err(Error::EncryptError),
            Err(error) => Err(Error::General(error.to_string())),
        }
    }

    /// Writes the pending output to `out`. After an error, the rest stays pending.
    pub(crate) fn write_output(&mut self, out: &mut dyn Write) -> io::Result<()> {
        while self.connection.wants_write() {
            if self.connection.write_tls(out)? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }

    /// Appends pending TLS output, such as handshake messages and alerts, to `out`.
    pub fn take_output(&mut self, out: &mut Vec<u8>) {
        // Writing to a `Vec` does not fail.
        let _ = self.write_output(out);
    }

    /// Queues the `close_notify` alert. No more data may be encrypted with `seal` afterwards.
    pub fn close(&mut self) {
        self.connection.send_close_notify();
    }

    pub fn is_handshaking(&self) -> bool {
        self.connection.is_handshaking()
    }

    /// Whether the remote side has sent `close_notify`.
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Returns the remote side's certificate, if it presented one. The certificate can be trusted only once the
    /// handshake is complete.
    pub fn certificate(&self) -> Option<Certificate> {
        let certificates = self.connection.peer_certificates()?;
        Certificate::read(certificates.first()?).ok()
    }

    /// Returns the server name that the client requested (SNI), or an empty string.
    pub fn server_name(&self) -> &str {
        match &self.connection {
            Connection::Server(connection) => connection.server_name().unwrap_or_default(),
            Connection::Client(_) => "",
        }
    }
}

/// Wraps `socket` in a blocking TLS client stream, for callers without an event loop.
pub fn dial<S: Read + Write>(
    config: Arc<ClientConfig>,
    host: &str,
    socket: S,
) -> Result<StreamOwned<ClientConnection, S>, String> {
    let name = ServerName::try_from(host.to_owned())
        .map_err(|_| format!("{host:?} is not a host name"))?;
    let connection = ClientConnection::new(config, name).map_err(|error| describe(&error))?;
    Ok(StreamOwned::new(connection, socket))
}

/// Formats a TLS error as a single line.
pub fn describe(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(CertificateError::Other(other)) => {
            match other.0.downcast_ref::<Rejection>() {
                Some(rejection) => rejection.to_string(),
                None => format!("invalid certificate: {}", other.0),
            }
        }
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            "tls: failed to verify certificate: x509: certificate signed by unknown authority"
                .to_owned()
        }
        Error::InvalidCertificate(_) => {
            format!("tls: failed to verify certificate: {error}")
        }
        Error::NoCertificatesPresented => "tls: client didn't provide a certificate".to_owned(),
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "tls: first record does not look like a TLS handshake: plaintext was sent to a TLS port"
                .to_owned()
        }
        Error::AlertReceived(AlertDescription::UnknownCA | AlertDescription::BadCertificate) => {
            "remote error: tls: the other side refuses this certificate".to_owned()
        }
        Error::PeerIncompatible(how) => {
            format!("tls: the other side offers no supported version or cipher suite ({how:?})")
        }
        Error::AlertReceived(alert) => format!("remote error: tls: {alert:?}"),
        error => format!("tls: {error}"),
    }
}
