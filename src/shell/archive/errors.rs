//! Turns the errors of the crate `object_store` into messages that name the cause, and no credential.

use std::io;

use crate::redact;

/// Maximum length of an error message. It may quote a whole page of a proxy.
const ERROR_CHARS_MAX: usize = 1_000;
/// How the names of the environment variables begin that the client reads.
const VARIABLE_PREFIXES: [&str; 4] = ["AWS_", "AZURE_", "GOOGLE_", "SERVICE_ACCOUNT"];
/// How the names of those variables end that name a file with credentials.
const FILE_VARIABLE_SUFFIXES: [&str; 4] = ["_FILE", "_PATH", "_CREDENTIALS", "SERVICE_ACCOUNT"];
/// A shorter value, such as `true`, is no credential and may be part of any message.
const SECRET_BYTES_MIN: usize = 8;

/// The store limits the rate of requests, or is overloaded.
pub(super) const THROTTLED: io::ErrorKind = io::ErrorKind::ResourceBusy;
/// The client has rejected the server's certificate.
pub(super) const UNTRUSTED: io::ErrorKind = io::ErrorKind::ConnectionAborted;

/// Converts an error, and adds the causes that its text leaves out, such as a refused connection.
pub(super) fn describe(error: object_store::Error) -> io::Error {
    let mut text = error.to_string();
    for cause in std::iter::successors(std::error::Error::source(&error), |cause| cause.source()) {
        let cause = cause.to_string();
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    // After its code and message, S3 may quote the request with its session token.
    if let Some(end) =
        ["</Message>", "</Code>"].iter().find_map(|tag| Some(text.find(tag)? + tag.len()))
    {
        text.truncate(end);
    }
    let mut text = without_credentials(text);
    if ["UnknownIssuer", "CaUsedAsEndEntity"].iter().any(|it| text.contains(it)) {
        text += "; name a file with the server's certificate or its CA in the option ca_bundle";
    }
    if text.contains("No CA certificates") {
        text += "; check the variables SSL_CERT_FILE and SSL_CERT_DIR";
    }
    // The crate has no variants for the other causes, so only this function reads them from the text.
    let kind = match error {
        object_store::Error::NotFound { .. } => io::ErrorKind::NotFound,
        _ if ["429 Too Many", "500 Internal", "502 Bad", "503 Service", "504 Gateway"]
            .iter()
            .any(|it| text.contains(it)) =>
        {
            THROTTLED
        }
        _ if text.contains("certificate") => UNTRUSTED,
        _ => io::ErrorKind::Other,
    };
    let plain = text.chars().map(|it| if it.is_control() { ' ' } else { it });
    io::Error::new(kind, plain.take(ERROR_CHARS_MAX).collect::<String>())
}

/// Removes the credentials that the client's errors, or the responses in them, may quote.
fn without_credentials(mut text: String) -> String {
    for (name, value) in std::env::vars_os() {
        let (name, value) = (name.to_string_lossy(), value.to_string_lossy());
        let is_read = VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        if !is_read || value.len() < SECRET_BYTES_MIN {
            continue;
        }
        if FILE_VARIABLE_SUFFIXES.iter().any(|suffix| name.ends_with(suffix)) {
            text = text.replace(&*value, &redact::secret_path(value.as_ref().as_ref()));
        } else if redact::is_credential(&name) {
            text = text.replace(&*value, &name);
        }
    }
    // The JSON parser quotes a string that stands where it expects the object of a credentials file.
    text.truncate(text.find(" string \"").unwrap_or(text.len()));
    // The PEM parser quotes a damaged line as a list of numbers, however short.
    if let Some(at) = text.find("reading pem file") {
        text.truncate(text[at..].find(": [").map_or(text.len(), |length| at + length));
    }
    // The query of a request to Azure may hold a signature.
    let words = text.split(' ').map(|word| match word.split_once('?') {
        Some((url, _)) if url.contains("://") => url,
        _ => word,
    });
    redact::message(&words.collect::<Vec<_>>().join(" "))
}

/// Whether S3 has refused an upload for want of a checksum, as with Object Lock. Its error code is only `InvalidRequest`.
pub(super) fn asks_for_checksum(error: &io::Error) -> bool {
    let text = error.to_string().to_lowercase();
    ["content-md5", "contentmd5", "x-amz-checksum"].iter().any(|it| text.contains(it))
}
