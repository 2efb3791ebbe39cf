//! Checks that a response with the status 200 is the store's. The crate `object_store` takes the error page of a proxy for
//! the last page of a listing, or for the confirmation of an upload.

use std::error::Error;
use std::pin::Pin;

use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use reqwest::StatusCode;

use super::trust::Trust;

/// The parameters that ask for a listing: that of S3 and GCS, and that of Azure.
const LIST_PARAMETERS: [&str; 2] = ["list-type=2", "comp=list"];
/// A page has at least one of these elements. Stores name the outermost one differently, and may add a prefix.
const LIST_ELEMENTS: [&str; 5] =
    ["<ListBucket", ":ListBucketResult", "<ListObjects", "<EnumerationResults", "IsTruncated>"];
/// The headers with which S3, Azure and GCS identify a request.
const REQUEST_IDS: [&str; 3] = ["x-amz-request-id", "x-ms-request-id", "x-guploader-uploadid"];
/// The MD5 of no bytes. No object of an archive is empty.
const EMPTY_MD5: &str = "d41d8cd98f00b204e9800998ecf8427e";

#[derive(Debug, thiserror::Error)]
#[error(
    "the response is a page instead of a confirmation, so the server has failed or is no object store; check the endpoint"
)]
struct Unconfirmed;

/// Whether an upload has failed only because its response may not be the store's.
pub(super) fn is_unconfirmed(error: &object_store::Error) -> bool {
    std::iter::successors(error.source(), |&it| it.source()).any(|it| it.is::<Unconfirmed>())
}

#[derive(Debug)]
pub(super) struct Connector {
    pub trust: Option<Trust>,
    pub trusts_responses: bool,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = match &self.trust {
            Some(trust) => trust.connect(options)?,
            None => ReqwestConnector::default().connect(options)?,
        };
        Ok(HttpClient::new(CheckingClient { client, trusts_responses: self.trusts_responses }))
    }
}

#[derive(Debug)]
struct CheckingClient {
    client: HttpClient,
    trusts_responses: bool,
}

impl HttpService for CheckingClient {
    fn call<'a: 'b, 'b>(
        &'a self,
        request: HttpRequest,
    ) -> Pin<Box<dyn Future<Output = Result<HttpResponse, HttpError>> + Send + 'b>> {
        let query = request.uri().query().unwrap_or_default();
        let is_listing = query.split('&').any(|it| LIST_PARAMETERS.contains(&it));
        // The last request of an upload in parts fails if a part is missing.
        let is_upload = request.method() == "PUT" && !query.contains("partNumber=");
        Box::pin(async move {
            let mut response = self.client.execute(request).await?;
            // rclone sends a range with the status 200. The crate still checks that it is the requested one.
            if response.status() == StatusCode::OK
                && response.headers().contains_key("content-range")
            {
                *response.status_mut() = StatusCode::PARTIAL_CONTENT;
            }
            // A request for credentials may be a PUT too, but its response has no ETag.
            let is_upload =
                is_upload && !self.trusts_responses && response.headers().contains_key("etag");
            if !(is_listing || is_upload) || !response.status().is_success() {
                return Ok(response);
            }
            let is_foreign = !is_from_store(&response);
            let (head, body) = response.into_parts();
            let page = body.bytes().await?;
            let checked = if is_listing {
                check_listing(&page, self.trusts_responses).map_err(Box::from)
            } else {
                check_confirmation(&page, is_foreign).map_err(Box::from)
            };
            checked.map_err(|why| HttpError::new_boxed(HttpErrorKind::Decode, why))?;
            Ok(HttpResponse::from_parts(head, page.into()))
        })
    }
}

/// Whether the response to an upload has a store's request ID, or a hash as its ETag.
fn is_from_store(response: &HttpResponse) -> bool {
    let headers = response.headers();
    let etag =
        headers.get("etag").and_then(|it| it.to_str().ok()).unwrap_or_default().trim_matches('"');
    let is_hash = etag.len() >= EMPTY_MD5.len() && etag.bytes().all(|it| it.is_ascii_hexdigit());
    etag != EMPTY_MD5 && (is_hash || REQUEST_IDS.iter().any(|it| headers.contains_key(*it)))
}

/// After an error the uploader reads or lists the object, so a store with unusual responses works too.
fn check_confirmation(body: &[u8], is_foreign: bool) -> Result<(), Unconfirmed> {
    if !is_foreign && body.trim_ascii().is_empty() {
        return Ok(());
    }
    Err(Unconfirmed)
}

fn check_listing(page: &[u8], is_trusted: bool) -> Result<(), &'static str> {
    let has = |text: &str| memchr::memmem::find(page, text.as_bytes()).is_some();
    if !is_trusted && !LIST_ELEMENTS.into_iter().any(has) {
        return Err(
            "the response is no listing, so the server has failed or is no object store; check the endpoint",
        );
    }
    let token = b"NextContinuationToken>";
    let has_token = memchr::memmem::find(page, token)
        .is_some_and(|at| !page[at + token.len()..].starts_with(b"</"));
    if has("IsTruncated>true") && !has_token {
        return Err(
            "the listing is truncated, and has no token to continue it; the store must support ListObjectsV2",
        );
    }
    Ok(())
}
