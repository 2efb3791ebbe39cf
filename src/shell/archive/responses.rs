//! Checks that a response with the status 200 is the store's. The crate `object_store` takes the error page of a proxy for
//! the last page of a listing, or for the confirmation of an upload or a deletion.

use std::pin::Pin;

use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};

use super::trust::Trust;

/// The parameters that ask for a listing: that of S3 and GCS, and that of Azure.
const LIST_PARAMETERS: [&str; 2] = ["list-type=2", "comp=list"];
/// A page has at least one of these elements. Stores name the outermost one differently.
const LIST_ELEMENTS: [&str; 4] =
    ["<ListBucket", "<ListObjects", "<EnumerationResults", "<IsTruncated>"];

#[derive(Debug)]
pub(super) struct Connector(pub Option<Trust>);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = match &self.0 {
            Some(trust) => trust.connect(options)?,
            None => ReqwestConnector::default().connect(options)?,
        };
        Ok(HttpClient::new(CheckingClient(client)))
    }
}

#[derive(Debug)]
struct CheckingClient(HttpClient);

impl HttpService for CheckingClient {
    fn call<'a: 'b, 'b>(
        &'a self,
        request: HttpRequest,
    ) -> Pin<Box<dyn Future<Output = Result<HttpResponse, HttpError>> + Send + 'b>> {
        let query = request.uri().query().unwrap_or_default();
        let is_listing = query.split('&').any(|it| LIST_PARAMETERS.contains(&it));
        // The last request of an upload in parts fails if a part is missing.
        let is_upload = request.method() == "PUT" && !query.contains("partNumber=");
        let is_deletion = request.method() == "DELETE";
        Box::pin(async move {
            let response = self.0.execute(request).await?;
            // A request for credentials may be a PUT too, but its response has no ETag.
            let is_write = is_deletion || (is_upload && response.headers().contains_key("etag"));
            if !(is_listing || is_write) || !response.status().is_success() {
                return Ok(response);
            }
            let (head, body) = response.into_parts();
            let page = body.bytes().await?;
            let check = if is_listing { check_listing } else { check_confirmation };
            check(&page).map_err(|why| HttpError::new_boxed(HttpErrorKind::Decode, why.into()))?;
            Ok(HttpResponse::from_parts(head, page.into()))
        })
    }
}

fn check_confirmation(body: &[u8]) -> Result<(), &'static str> {
    if body.trim_ascii().is_empty() {
        return Ok(());
    }
    Err(
        "the response is a page instead of a confirmation, so the server has failed or is no object store; check the endpoint",
    )
}

fn check_listing(page: &[u8]) -> Result<(), &'static str> {
    let has = |text: &str| memchr::memmem::find(page, text.as_bytes()).is_some();
    if !LIST_ELEMENTS.into_iter().any(has) {
        return Err(
            "the response is no listing, so the server has failed or is no object store; check the endpoint",
        );
    }
    let has_token = has("<NextContinuationToken>") && !has("<NextContinuationToken></");
    if has("<IsTruncated>true") && !has_token {
        return Err(
            "the listing is truncated, and has no token to continue it; the store must support ListObjectsV2",
        );
    }
    Ok(())
}
