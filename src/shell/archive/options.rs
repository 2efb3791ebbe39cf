//! The settings of the crate `object_store`, from the options of the URL and from environment variables.
//!
//! That crate's own reading of the environment is not used: it takes empty variables for values, and lets some variables
//! overrule the URL.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use object_store::aws::AmazonS3ConfigKey as S3;
use object_store::azure::AzureConfigKey as Azure;
use object_store::gcp::GoogleConfigKey as Google;
use url::{Host, Url};

/// ringd's own option, which names a file with trusted certificates.
pub(super) const CA_BUNDLE: &str = "ca_bundle";
/// ringd's own option, which says that no response is the page of a proxy.
pub(super) const TRUST_RESPONSES: &str = "trust_responses";

/// The name and value of each option or variable.
pub(super) type Pairs = [(String, String)];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Option(String),
    Variable(String),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Option(name) => write!(f, "the option {name}"),
            Origin::Variable(name) => write!(f, "the variable {name}"),
        }
    }
}

#[derive(Clone)]
pub(super) struct Setting<K> {
    pub key: K,
    pub value: String,
    pub origin: Origin,
}

/// A setting of one kind of store.
pub(super) trait Key: Copy + PartialEq + FromStr {
    const ENDPOINT: Self;

    fn is_read(variable: &str) -> bool;

    /// The setting that this one competes with, or else itself.
    fn group(self) -> Self {
        self
    }

    /// Whether this setting wins over the others of its group.
    fn is_preferred(self) -> bool {
        false
    }
}

impl Key for S3 {
    const ENDPOINT: S3 = S3::Endpoint;

    fn is_read(variable: &str) -> bool {
        variable.starts_with("AWS_")
    }

    fn group(self) -> S3 {
        match self {
            S3::S3Endpoint => S3::Endpoint,
            S3::DefaultRegion => S3::Region,
            other => other,
        }
    }

    fn is_preferred(self) -> bool {
        matches!(self, S3::S3Endpoint | S3::Region)
    }
}

impl Key for Google {
    const ENDPOINT: Google = Google::BaseUrl;

    fn is_read(variable: &str) -> bool {
        variable.starts_with("GOOGLE_") || variable == "SERVICE_ACCOUNT"
    }
}

impl Key for Azure {
    const ENDPOINT: Azure = Azure::Endpoint;

    fn is_read(variable: &str) -> bool {
        variable.starts_with("AZURE_") || variable == "IDENTITY_ENDPOINT"
    }
}

/// The variables that are not empty, by name.
pub(super) fn variables() -> Vec<(String, String)> {
    let texts = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let mut found: Vec<_> = texts.filter(|(_, value)| !value.trim().is_empty()).collect();
    // The variable without a prefix yields to those with one.
    found.sort_by_key(|(name, _)| (name != "SERVICE_ACCOUNT", name.clone()));
    found
}

/// Chooses one value for each setting. An option wins over a variable.
pub(super) fn resolve<K: Key>(
    options: &Pairs,
    variables: &Pairs,
) -> Result<Vec<Setting<K>>, String> {
    let read = |pairs: &Pairs, origin: fn(String) -> Origin| {
        // The client refuses an empty kind of encryption, which may come from an unset shell variable.
        let is_set = |(name, value): &&(String, String)| {
            !value.is_empty() || name.ends_with("server_side_encryption")
        };
        let settings = pairs.iter().filter(is_set).filter_map(|(name, value)| {
            let key: K = name.to_lowercase().parse().ok()?;
            Some(Setting { key, value: value.clone(), origin: origin(name.clone()) })
        });
        let mut settings: Vec<_> = settings.collect();
        settings.sort_by_key(|it| it.key.is_preferred());
        settings
    };
    let has_bundle = ca_bundle(options, &[], false).is_some();
    let is_overruled = |name: &str| has_bundle && name.ends_with("ALLOW_INVALID_CERTIFICATES");
    let variables: Vec<_> = variables
        .iter()
        .filter(|(name, _)| K::is_read(name) && !is_overruled(name))
        .cloned()
        .collect();
    let mut chosen: Vec<Setting<K>> = Vec::new();
    for setting in
        read(&variables, Origin::Variable).into_iter().chain(read(options, Origin::Option))
    {
        chosen.retain(|it| it.key.group() != setting.key.group());
        chosen.push(setting);
    }
    // The HTTP client panics on both mistakes. A secret that was made with `echo` has a line break.
    for Setting { key, value, origin } in &chosen {
        let is_pem = matches!(origin, Origin::Variable(name) if name.contains("CERTIFICATE"));
        if value.contains(char::is_control) && !is_pem && !value.trim_start().starts_with('{') {
            return Err(format!("{origin} contains a line break or a tab"));
        }
        if key.group() == K::ENDPOINT {
            check_endpoint(value).map_err(|error| format!("{origin}: {error}"))?;
        }
    }
    Ok(chosen)
}

pub(super) fn find<K: Key>(settings: &[Setting<K>], group: K) -> Option<&Setting<K>> {
    settings.iter().find(|it| it.key.group() == group)
}

/// The demands of an S3 bucket that its errors have shown. Other stores refuse checksums, or charge for each deletion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Demands {
    pub checksums: bool,
    pub single_deletions: bool,
}

/// Completes the settings that the client would otherwise ignore or misread.
pub(super) fn complete_s3(
    settings: &mut Vec<Setting<S3>>,
    bucket: &str,
    demands: Demands,
) -> Result<(), String> {
    for (is_demanded, key, value) in [
        (demands.checksums, S3::Checksum, "sha256"),
        (demands.single_deletions, S3::DisableBulkDelete, "true"),
    ] {
        if is_demanded && find(settings, key).is_none() {
            let origin = Origin::Option(key.as_ref().to_owned());
            settings.push(Setting { key, value: value.to_owned(), origin });
        }
    }
    let key = |name: &str| name.parse::<S3>().map_err(|error| error.to_string());
    let (encryption, kms_key) = (key("server_side_encryption")?, key("sse_kms_key_id")?);
    // An error of the client advises this spelling, which it does not accept.
    for kind in settings.iter_mut().filter(|it| it.key == encryption) {
        kind.value = kind.value.replace("sse:kms", "aws:kms");
    }
    if let (Some(kind), Some(id)) = (find(settings, encryption), find(settings, kms_key))
        && !kind.value.starts_with("aws:kms")
    {
        let overruled = match (&kind.origin, &id.origin) {
            (Origin::Variable(_), Origin::Option(_)) => encryption,
            (Origin::Option(_), Origin::Variable(_)) => kms_key,
            (kind, id) => return Err(format!("{kind} contradicts {id}")),
        };
        settings.retain(|it| it.key != overruled);
    }
    if let (None, Some(id)) = (find(settings, encryption), find(settings, kms_key)) {
        settings.push(Setting { key: encryption, value: "aws:kms".to_owned(), ..id.clone() });
    }
    // Turning it on here would mix objects with and without this key, which no restore can read together.
    if let (None, Some(own_key)) =
        (find(settings, encryption), find(settings, key("sse_customer_key_base64")?))
    {
        return Err(format!(
            "{} has no effect without server_side_encryption=sse-c",
            own_key.origin
        ));
    }
    let is_virtual =
        find(settings, S3::VirtualHostedStyleRequest).is_some_and(|it| is_true(&it.value));
    let endpoint = settings.iter_mut().find(|it| is_virtual && it.key.group() == S3::Endpoint);
    if let Some(Setting { value, origin, .. }) = endpoint {
        *value = with_bucket(value, bucket).ok_or_else(|| {
            format!("{origin}: with virtual_hosted_style_request, the endpoint needs a host name")
        })?;
    }
    Ok(())
}

/// Reads a boolean as the client does.
pub(super) fn is_true(text: &str) -> bool {
    ["1", "true", "on", "yes", "y"].contains(&&*text.to_lowercase())
}

/// Puts the bucket into the host name, unless the endpoint names it already.
fn with_bucket(endpoint: &str, bucket: &str) -> Option<String> {
    let mut url = Url::parse(endpoint).ok()?;
    let is_named = format!("{}.", url.host_str()?).starts_with(&format!("{bucket}."))
        || url.path().trim_end_matches('/').rsplit('/').next() == Some(bucket);
    if !is_named {
        let Host::Domain(host) = url.host()? else { return None };
        url.set_host(Some(&format!("{bucket}.{host}"))).ok()?;
    }
    Some(url.as_str().trim_end_matches('/').to_owned())
}

/// Drops a variable that would send the requests to the emulator instead of the URL's account.
pub(super) fn complete_azure(settings: &mut Vec<Setting<Azure>>) {
    let is_option = |it: &Setting<Azure>| matches!(it.origin, Origin::Option(_));
    if find(settings, Azure::Endpoint).is_some_and(is_option) {
        settings.retain(|it| it.key != Azure::UseEmulator || is_option(it));
    }
}

/// The file with the trusted certificates, if one is named.
pub(super) fn ca_bundle(
    options: &Pairs,
    variables: &Pairs,
    is_s3: bool,
) -> Option<(PathBuf, Origin)> {
    let get = |pairs: &Pairs, name: &str, origin: fn(String) -> Origin| {
        let (_, path) = pairs.iter().rfind(|(it, path)| it == name && !path.is_empty())?;
        Some((PathBuf::from(path), origin(name.to_owned())))
    };
    get(options, CA_BUNDLE, Origin::Option)
        .or_else(|| get(variables, "AWS_CA_BUNDLE", Origin::Variable).filter(|_| is_s3))
}

/// The file that replaces the system's certificates for all programs, if there is only one.
pub(super) fn system_bundle(variables: &Pairs) -> Option<PathBuf> {
    let get = |name: &str| variables.iter().find(|(it, _)| it == name);
    get("SSL_CERT_FILE").filter(|_| get("SSL_CERT_DIR").is_none()).map(|(_, path)| path.into())
}

pub(super) fn check_endpoint(text: &str) -> Result<(), String> {
    let is_usable = |url: &Url| {
        ["http", "https"].contains(&url.scheme())
            && url.password().is_none()
            && url.username().is_empty()
    };
    match Url::parse(text) {
        Ok(url) if is_usable(&url) && text.bytes().all(|byte| byte.is_ascii_graphic()) => Ok(()),
        _ => Err("the endpoint must be https://HOST[:PORT] or http://HOST[:PORT]".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The settings of the bucket `b`, from pairs that are separated by spaces.
    fn s3(options: &str, variables: &str) -> Result<Vec<String>, String> {
        let pairs = |text: &str| -> Vec<(String, String)> {
            let pairs = text.split(' ').filter_map(|it| it.split_once('='));
            pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
        };
        let mut settings = resolve::<S3>(&pairs(options), &pairs(variables))?;
        complete_s3(&mut settings, "b", Demands::default())?;
        let mut values: Vec<_> = settings.into_iter().map(|it| it.value).collect();
        values.sort();
        Ok(values)
    }

    #[test]
    fn option_wins_over_each_variable_for_the_same_thing() {
        let variables = "AWS_ENDPOINT_URL_S3=http://s3 AWS_ENDPOINT_URL=http://any AWS_REGION=r \
                         AWS_DEFAULT_REGION=d REGION=x";
        assert_eq!(s3("", variables).unwrap(), ["http://s3", "r"]);
        let options = "endpoint=http://own default_region=own";
        assert_eq!(s3(options, variables).unwrap(), ["http://own", "own"]);
        assert_eq!(s3(options, "AWS_ENDPOINT_URL=wrong").unwrap(), ["http://own", "own"]);
        assert!(s3("", "AWS_ENDPOINT_URL=wrong").unwrap_err().contains("AWS_ENDPOINT_URL"));
    }

    #[test]
    fn virtual_hosted_endpoint_names_the_bucket() {
        for (given, used) in [
            ("https://s3.example:9/", Some("https://b.s3.example:9")),
            ("https://bb.example", Some("https://b.bb.example")),
            ("https://b.s3.example", Some("https://b.s3.example")),
            ("http://127.0.0.1/b", Some("http://127.0.0.1/b")),
            ("http://127.0.0.1", None),
        ] {
            let found = s3(&format!("endpoint={given}"), "AWS_VIRTUAL_HOSTED_STYLE_REQUEST=True");
            assert_eq!(found.ok().as_ref().map(|values| values[1].as_str()), used);
        }
    }

    #[test]
    fn empty_kind_of_encryption_reaches_the_client() {
        assert_eq!(s3("server_side_encryption= region=", "").unwrap(), [""]);
    }

    #[test]
    fn customer_key_is_not_ignored() {
        let key = "AWS_SSE_CUSTOMER_KEY_BASE64=k";
        assert!(s3("", key).unwrap_err().contains("AWS_SSE_CUSTOMER_KEY_BASE64 has no effect"));
        assert_eq!(s3("server_side_encryption=sse-c", key).unwrap(), ["k", "sse-c"]);
    }

    #[test]
    fn kms_key_turns_the_encryption_on() {
        assert_eq!(s3("sse_kms_key_id=k", "").unwrap(), ["aws:kms", "k"]);
        assert_eq!(
            s3("sse_kms_key_id=k", "AWS_SERVER_SIDE_ENCRYPTION=AES256").unwrap(),
            ["aws:kms", "k"]
        );
        assert_eq!(
            s3("sse_kms_key_id=k server_side_encryption=sse:kms", "").unwrap(),
            ["aws:kms", "k"]
        );
        let dual = "AWS_SERVER_SIDE_ENCRYPTION=aws:kms:dsse";
        assert_eq!(s3("sse_kms_key_id=k", dual).unwrap(), ["aws:kms:dsse", "k"]);
    }
}
