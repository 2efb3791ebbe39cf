//! Reads the YAML configuration file, whose keys are flag names.
//!
//! The rules are etcd's. With `--config-file` or `ETCD_CONFIG_FILE`, all other flags and variables are ignored. Numeric
//! durations are in nanoseconds, TLS settings are in two nested maps, keys are case-insensitive, and unknown keys are
//! ignored.

use super::args::{Settings, Source};
use super::flags;
use super::self_managed::MOMENT_FLAGS;
use super::value::Kind;
use super::yaml::{self, Node};
use super::{UsageError, err};
use crate::redact;

/// Maps the nested settings of the YAML configuration file to command-line flags. Each tuple holds:
///
/// 1. the name of the enclosing YAML map (for deeper nesting, all enclosing names, separated by spaces),
/// 2. the setting's key in that map,
/// 3. the name of the equivalent flag.
pub const NESTED: &[(&str, &str, &str)] = &[
    ("client-transport-security", "cert-file", "cert-file"),
    ("client-transport-security", "key-file", "key-file"),
    ("client-transport-security", "client-cert-file", "client-cert-file"),
    ("client-transport-security", "client-key-file", "client-key-file"),
    ("client-transport-security", "client-cert-auth", "client-cert-auth"),
    ("client-transport-security", "trusted-ca-file", "trusted-ca-file"),
    ("client-transport-security", "auto-tls", "auto-tls"),
    ("client-transport-security", "allowed-cn", "ringd-client-cert-allowed-cn"),
    ("client-transport-security", "allowed-cns", "ringd-client-cert-allowed-cn"),
    ("client-transport-security", "allowed-hostname", "client-cert-allowed-hostname"),
    ("client-transport-security", "allowed-hostnames", "client-cert-allowed-hostname"),
    ("peer-transport-security", "cert-file", "peer-cert-file"),
    ("peer-transport-security", "key-file", "peer-key-file"),
    ("peer-transport-security", "client-cert-file", "peer-client-cert-file"),
    ("peer-transport-security", "client-key-file", "peer-client-key-file"),
    ("peer-transport-security", "client-cert-auth", "peer-client-cert-auth"),
    ("peer-transport-security", "trusted-ca-file", "peer-trusted-ca-file"),
    ("peer-transport-security", "auto-tls", "peer-auto-tls"),
    ("peer-transport-security", "allowed-cn", "peer-cert-allowed-cn"),
    ("peer-transport-security", "allowed-cns", "peer-cert-allowed-cn"),
    ("peer-transport-security", "allowed-hostname", "peer-cert-allowed-hostname"),
    ("peer-transport-security", "allowed-hostnames", "peer-cert-allowed-hostname"),
    (
        "peer-transport-security",
        "skip-client-san-verification",
        "peer-skip-client-san-verification",
    ),
    ("discovery-config", "token", "discovery-token"),
    ("discovery-config client", "endpoints", "discovery-endpoints"),
    ("discovery-config client", "dial-timeout", "discovery-dial-timeout"),
    ("discovery-config client", "request-timeout", "discovery-request-timeout"),
    ("discovery-config client", "keepalive-time", "discovery-keepalive-time"),
    ("discovery-config client", "keepalive-timeout", "discovery-keepalive-timeout"),
    ("discovery-config client secure", "cert", "discovery-cert"),
    ("discovery-config client secure", "key", "discovery-key"),
    ("discovery-config client secure", "cacert", "discovery-cacert"),
    ("discovery-config client secure", "insecure-transport", "discovery-insecure-transport"),
    (
        "discovery-config client secure",
        "insecure-skip-tls-verify",
        "discovery-insecure-skip-tls-verify",
    ),
    ("discovery-config client auth", "username", "discovery-user"),
    ("discovery-config client auth", "password", "discovery-password"),
    ("socket-options", "reuse-port", "socket-reuse-port"),
    ("socket-options", "reuse-address", "socket-reuse-address"),
];

/// Parses the text of a configuration file. `name` is used in errors and warnings.
pub fn read(name: &str, text: &str) -> Result<Settings, UsageError> {
    let document = yaml::read(text).map_err(|error| {
        // Usage errors must fit on one line.
        err(format!("{name}: {}", error.replace('\n', " ")))
    })?;
    let mut settings = Settings::defaults()?;
    settings.is_file = true;
    settings.warnings.push(format!(
        "using the configuration file {name}; all other flags and environment variables are ignored"
    ));
    if document.is_first_of_many {
        settings.warnings.push(format!("{name}: only the first of its documents is read"));
    }
    let entries = match document.root {
        Node::Null => return Ok(settings),
        Node::Map(entries) => entries,
        _ => return Err(err(format!("{name}: must be a map of flags to values"))),
    };
    for (key, value) in &entries {
        let flag = key.to_ascii_lowercase();
        let is_moment = MOMENT_FLAGS.contains(&flag.as_str());
        match value {
            Node::Null if is_moment => {
                set(&mut settings, name, key, &flag, &Node::Text(String::new()))?
            }
            value if is_moment => set(&mut settings, name, key, &flag, value)?,
            // The keys of the map may be the value itself, as in `discovery-password: {secret}`.
            Node::Map(_) if flags::find(&flag).is_some() => {
                settings
                    .warnings
                    .push(format!("{name}: {key:?} is ignored, because its value is a map"));
            }
            Node::Map(inner) => nested(&mut settings, name, key, inner)?,
            value => set(&mut settings, name, key, &flag, value)?,
        }
    }
    settings.check_effects()?;
    Ok(settings)
}

/// Applies the entries of a nested YAML map, such as `client-transport-security`, to `settings`. `map` is the name of
/// that map, preceded by the names of any enclosing maps and separated by spaces.
fn nested(
    settings: &mut Settings,
    name: &str,
    map: &str,
    entries: &[(String, Node)],
) -> Result<(), UsageError> {
    for (key, value) in entries {
        let inner = format!("{map} {key}");
        match value {
            Node::Map(entries) if NESTED.iter().any(|(known, ..)| is_map_of(known, &inner)) => {
                nested(settings, name, &inner, entries)?;
                continue;
            }
            _ => {}
        }
        let text = format!("{}: {key}", map.replace(' ', ": "));
        let is_meant = |(known, own, _): &&(&str, &str, &str)| {
            known.eq_ignore_ascii_case(map) && own.eq_ignore_ascii_case(key)
        };
        match NESTED.iter().find(is_meant) {
            Some((_, _, flag)) => set(settings, name, &text, flag, value)?,
            None => unknown(settings, name, &text, value),
        }
    }
    Ok(())
}

/// Whether the YAML map `inner` is the map `known` or encloses it. Each argument names a map by the keys that lead to
/// it from the top of the file, separated by spaces: `a` encloses `a b`.
fn is_map_of(known: &str, inner: &str) -> bool {
    let (start, rest) = known.split_at_checked(inner.len()).unwrap_or_default();
    start.eq_ignore_ascii_case(inner)
        && !start.is_empty()
        && (rest.is_empty() || rest.starts_with(' '))
}

/// Warns about an unknown key. One without a value, or with an odd name, may be part of a password that lacks its quotes.
fn unknown(settings: &mut Settings, name: &str, key: &str, value: &Node) {
    settings.warnings.push(match *value != Node::Null && key.split(": ").all(redact::is_name) {
        true => format!("{name}: {key:?} is unknown and ignored"),
        false => format!(
            "{name}: a key is unknown and ignored; it is not shown, because it may be a secret"
        ),
    });
}

fn set(
    settings: &mut Settings,
    name: &str,
    key: &str,
    flag: &str,
    value: &Node,
) -> Result<(), UsageError> {
    // A file cannot name another file.
    let Some((at, spelling)) = flags::find(flag).filter(|_| flag != "config-file") else {
        unknown(settings, name, key, value);
        return Ok(());
    };
    let source = Source::File(format!("{key} of {name}"));
    match text_of(spelling.kind(at), value) {
        Some(Some(text)) => settings.set(at, spelling, source, text),
        // A key without a value has its default.
        Some(None) => Ok(()),
        None => Err(err(format!("{name}: {key} must be a single value or a list of such"))),
    }
}

/// Converts a YAML value to the text that the equivalent command-line flag would take. Returns `Some(None)` if the
/// value is YAML's null. Returns `None` if no flag could take the value, as with a map.
fn text_of(kind: Kind, value: &Node) -> Option<Option<String>> {
    let of_number = |number: &str| match kind {
        // etcd reads a plain number in a file as nanoseconds, but the flag syntax requires a unit.
        Kind::Duration if !number.contains('.') => format!("{number}ns"),
        _ => number.to_owned(),
    };
    Some(match value {
        Node::Null => None,
        Node::Number(number) => Some(of_number(number)),
        Node::Text(text) => Some(match kind {
            Kind::Bool => normalize_bool(text).to_owned(),
            Kind::Int | Kind::Uint | Kind::Uint32 | Kind::Duration => match strip_underscores(text)
            {
                Some(number) => of_number(&number),
                None => text.clone(),
            },
            _ => text.clone(),
        }),
        Node::List(items) => {
            let texts: Option<Vec<String>> =
                items.iter().map(|item| text_of(Kind::Text, item).flatten()).collect();
            Some(texts?.join(","))
        }
        Node::Map(_) => return None,
    })
}

/// Normalizes YAML 1.1 booleans such as `yes` and `off`, which Go's libraries accept. Other text is returned unchanged.
fn normalize_bool(text: &str) -> &str {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "y" => "true",
        "false" | "no" | "off" | "n" => "false",
        _ => text,
    }
}

/// Removes the underscores from a number like `8_589_934_592`. Returns `None` for any other text.
fn strip_underscores(text: &str) -> Option<String> {
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    let is_number = digits.starts_with(|c: char| c.is_ascii_digit())
        && digits.chars().all(|c| c.is_ascii_digit() || c == '_');
    (is_number && digits.contains('_')).then(|| text.replace('_', ""))
}
