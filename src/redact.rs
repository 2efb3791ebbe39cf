//! Keeps secrets out of messages.
//!
//! No error quotes the content of a file. But errors quote arguments and settings, and a user may put a secret anywhere,
//! as in `--key-file "$(cat key.pem)"`. Two defences cover that:
//!
//! - Keys, tokens and credentials in URLs have a recognisable form. [`message`] removes them, and every log line and every
//!   error of a command passes through it.
//! - Passwords can look like anything, so their position identifies them: [`secret_path`], [`usage_error`] and
//!   [`command_line`]. [`lacks_value`] and [`note_login`] cover those that a parser would tear apart, and those in the
//!   URL of a backup.

mod url_values;

use std::ffi::OsStr;
use std::ops::Range;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

pub(crate) const HIDDEN: &str = "[hidden]";
/// The options of the server and of all commands whose value contains a password or a token.
const PASSWORD_OPTIONS: [&str; 8] = [
    "auth-jwt-token",
    "dest-password",
    "dest-user",
    "discovery-password",
    "discovery-user",
    "new-user-password",
    "password",
    "user",
];
/// The options that name a file with a secret of no particular form.
const SECRET_FILE_OPTIONS: [&str; 5] = [
    "auth-token",
    "identity",
    "ringd-backup-identity-file",
    "ringd-join-secret-file",
    "ringd-root-password-file",
];
/// An object store's option or variable whose name contains one of these is a credential.
const CREDENTIAL_WORDS: [&str; 5] = ["secret", "key", "token", "sas", "password"];
/// How the names of the options end that take addresses.
const ADDRESS_OPTIONS: [&str; 5] = ["address", "endpoints", "initial-cluster", "peers", "urls"];
const FILE_EXTENSIONS: [&str; 8] =
    ["age", "json", "key", "password", "pem", "pub", "secret", "txt"];
/// Length of 24 random bytes in Base64. Shorter text cannot be told from a name.
const RANDOM_CHARS_MIN: usize = 32;
/// Length of a line of a PEM file.
const PEM_LINE_CHARS: usize = 64;
/// The names in a path are shorter on average, while Base64 has a slash in 64 characters.
const CHARS_PER_SLASH_MIN: usize = 10;
/// Minimum length of a run of letters and digits that counts as random.
const RUN_CHARS_MIN: usize = 16;
/// Length of `{"alg":"HS256"}` in Base64.
const JWT_HEADER_CHARS_MIN: usize = 20;
/// A dump of a key has 15 bytes in each line, and a MAC address has 6.
const DUMP_BYTES_MIN: usize = 10;
/// After this many secrets of one form, the rest of a text is hidden. Each search may read all of it.
const SECRETS_MAX: usize = 32;
/// The shortest private key has 96 hexadecimal digits, and a SHA-256 in a name has 64.
const HEX_CHARS_MIN: usize = 96;
/// A shorter piece of a password would match ordinary text.
const PIECE_CHARS_MIN: usize = 4;

static LOGIN_PIECES: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Finds the first secret of one form in a text.
type Find = fn(&str) -> Option<Range<usize>>;

/// Each form of secret, and the text that replaces it.
const FORMS: [(Find, &str); 8] = [
    (find_pem, "[hidden: the content of a PEM file]"),
    (find_age_key, "[hidden: a secret key]"),
    (find_jwt, "[hidden: a token]"),
    (find_dump, "[hidden: it looks like a key]"),
    (find_byte_list, HIDDEN),
    (find_password_option, HIDDEN),
    (find_url_credentials, HIDDEN),
    (find_random, "[hidden: it looks like a key]"),
];

/// Replaces everything in `text` that has the form of a secret. Line breaks may be real, escaped, or turned into spaces.
pub(crate) fn message(text: &str) -> String {
    let text = FORMS.iter().fold(url_values::hide(text.to_owned()), |text, (find, replacement)| {
        let (mut out, mut rest) = (String::new(), text.as_str());
        for _ in 0..SECRETS_MAX {
            let Some(secret) = find(rest) else { return out + rest };
            out.extend([&rest[..secret.start], replacement]);
            rest = &rest[secret.end..];
        }
        out + HIDDEN
    });
    let pieces = LOGIN_PIECES.lock().unwrap_or_else(PoisonError::into_inner);
    pieces.iter().fold(text, |text, piece| text.replace(piece, HIDDEN))
}

fn find_pem(text: &str) -> Option<Range<usize>> {
    let upper = text.to_ascii_uppercase();
    // Without a first line and without capitals, only the last line shows that the text before it is a key.
    let before_last_line = || {
        let is_part = |it: &u8| it.is_ascii_alphanumeric() || b"+/=\\ \r\n".contains(it);
        let body = &text.as_bytes()[..text.find("-----end ")?];
        Some(body.len() - body.iter().rev().take_while(|it| is_part(it)).count())
    };
    let start = upper.find("-----BEGIN").or_else(before_last_line)?;
    let last_line = upper[start..].find("-----END").map_or(start, |at| start + at);
    Some(start..end_of_value(text, last_line))
}

fn find_age_key(text: &str) -> Option<Range<usize>> {
    const PREFIX: &str = "AGE-SECRET-KEY-";
    let windows = text.as_bytes().windows(PREFIX.len()).enumerate();
    let starts = windows.filter(|(_, it)| it.eq_ignore_ascii_case(PREFIX.as_bytes()));
    // Messages name the expected form as `AGE-SECRET-KEY-...`.
    let start =
        starts.map(|(at, _)| at).find(|at| !text[at + PREFIX.len()..].starts_with("..."))?;
    Some(start..end_of_value(text, start))
}

/// A JSON Web Token begins with `{"` in Base64.
fn find_jwt(text: &str) -> Option<Range<usize>> {
    let is_header = |word: &Range<usize>| {
        word.len() >= JWT_HEADER_CHARS_MIN && text[word.start..].starts_with("eyJ")
    };
    let header = words(text, |it| it.is_ascii_alphanumeric()).find(is_header)?;
    Some(header.start..end_of_value(text, header.end))
}

/// Where the value around `from` ends: messages put a value in quotes, or a colon after it.
fn end_of_value(text: &str, from: usize) -> usize {
    let is_end =
        |at: &usize| matches!(text.as_bytes()[*at..], [b'"' | b'\'', ..] | [b':', b' ', ..]);
    (from..text.len()).find(is_end).unwrap_or(text.len())
}

/// Finds a number as `openssl pkey -text` prints it: lines of bytes in hexadecimal, with colons between them.
fn find_dump(text: &str) -> Option<Range<usize>> {
    let is_byte = |it: &[u8]| it[..2].iter().all(u8::is_ascii_hexdigit) && it[2] == b':';
    let start =
        text.as_bytes().windows(3 * DUMP_BYTES_MIN).position(|it| it.chunks(3).all(is_byte))?;
    let is_part = |it: char| it.is_ascii_hexdigit() || it.is_whitespace() || ":\\nr".contains(it);
    Some(start..text[start..].find(|it| !is_part(it)).map_or(text.len(), |at| start + at))
}

/// Finds bytes as Rust prints them, such as `[80, 82, 73]`. A library's parser may quote its input in that way.
fn find_byte_list(text: &str) -> Option<Range<usize>> {
    text.match_indices('[').find_map(|(start, _)| {
        let rest = &text[start + 1..];
        let length =
            rest.find(|it: char| !it.is_ascii_digit() && !", ".contains(it)).unwrap_or(rest.len());
        let bytes = rest[..length].split(", ").take_while(|it| it.parse::<u8>().is_ok());
        (bytes.count() >= DUMP_BYTES_MIN)
            .then_some(start..start + 1 + length + usize::from(rest[length..].starts_with(']')))
    })
}

/// Finds the value of a password option that was taken for something else, as after an option whose value is missing.
fn find_password_option(text: &str) -> Option<Range<usize>> {
    let is_value = |at: &usize| {
        text[*at..].starts_with(|it: char| !it.is_whitespace()) && !text[*at..].starts_with(HIDDEN)
    };
    let follows_name = |at: &usize| {
        let (name, sign) = text[..*at].split_at(at - 1);
        let ends_with = |option: &&str| {
            name.strip_suffix(option).is_some_and(|it| it.ends_with(['-', '–', '—', ' ']))
        };
        match sign {
            "=" => PASSWORD_OPTIONS.iter().any(ends_with),
            // A configuration file lacks a space.
            _ => {
                ["password", "discovery-user", "password-file", "secret-file"].iter().any(ends_with)
            }
        }
    };
    let mut starts = text.match_indices(['=', ':']).map(|(at, _)| at + 1);
    let start = starts.find(|at| follows_name(at) && is_value(at))?;
    // The password itself may have any of the characters that end a value.
    let rest = &text[start..];
    let end =
        rest.rfind(if text[..start].contains('"') { "\"" } else { ": " }).unwrap_or(rest.len());
    Some(start..start + end)
}

/// Finds what precedes the `@` in `SCHEME://NAME:PASSWORD@HOST`, `SCHEME://TOKEN@HOST` or `NAME:PASSWORD@HOST:PORT`.
fn find_url_credentials(text: &str) -> Option<Range<usize>> {
    words(text, |it| !it.is_whitespace() && !"\"',".contains(it)).find_map(|word| {
        let (before, host) = text[word.clone()].rsplit_once('@')?;
        let credentials = match before.split_once("://") {
            Some((_, credentials)) => credentials,
            None if before.contains(':') && host.contains(':') => before,
            None => return None,
        };
        let (end, is_path) = (word.start + before.len(), credentials.starts_with('/'));
        (!credentials.is_empty() && !is_path).then(|| end - credentials.len()..end)
    })
}

/// Finds a key without its markers, or a token. The rest of the value goes with it, since its last line may be short.
fn find_random(text: &str) -> Option<Range<usize>> {
    let is_random = |word: &Range<usize>| {
        let word = &text.as_bytes()[word.clone()];
        let count = |is: fn(&u8) -> bool| word.iter().filter(|byte| is(byte)).count();
        let [upper, lower, digits] =
            [u8::is_ascii_uppercase, u8::is_ascii_lowercase, u8::is_ascii_digit].map(count);
        // Two fifths of random Base64 are capitals, far more than in paths and names. Constants have no small letters.
        // A path rarely has a capital after a small letter, or a very long word.
        let is_mixed = word
            .windows(2)
            .any(|it| it[0].is_ascii_lowercase() && it[1].is_ascii_uppercase())
            || word.split(|byte| !byte.is_ascii_alphanumeric()).any(|it| it.len() >= RUN_CHARS_MIN);
        let is_base64 = upper * 5 >= word.len() && lower * 10 >= word.len() && is_mixed;
        let is_hex =
            word.split(|byte| !byte.is_ascii_hexdigit()).any(|it| it.len() >= HEX_CHARS_MIN);
        let is_bech32 = lower == 0
            && count(u8::is_ascii_hexdigit) < upper + digits
            && word
                .split(|byte| !byte.is_ascii_alphanumeric())
                .any(|it| it.len() >= RANDOM_CHARS_MIN);
        let has_pem_line = word.split(|byte| b"-_".contains(byte)).any(is_pem_line);
        word.len() >= RANDOM_CHARS_MIN
            && digits > 0
            && (is_base64 || is_bech32 || is_hex || has_pem_line)
    };
    let word =
        words(text, |it| it.is_ascii_alphanumeric() || "+/-_".contains(it)).find(is_random)?;
    Some(word.start..end_of_value(text, word.end))
}

/// Whether Base64 characters look like a line of a PEM file, in any case of letters, and not like a path or a digest.
fn is_pem_line(run: &[u8]) -> bool {
    let slashes = run.iter().filter(|byte| **byte == b'/').count();
    let has_digest =
        run.split(|byte| !byte.is_ascii_hexdigit()).any(|it| it.len() >= RANDOM_CHARS_MIN);
    let numbers = run.split(|byte| !byte.is_ascii_digit()).filter(|it| !it.is_empty()).count();
    // A line of random Base64 has about one slash and eight groups of digits.
    let is_path = slashes * CHARS_PER_SLASH_MIN > run.len() || slashes > numbers.max(2);
    run.len() >= PEM_LINE_CHARS && !is_path && !has_digest
}

/// The positions of the longest runs of characters for which `is_part` holds.
fn words(text: &str, is_part: fn(char) -> bool) -> impl Iterator<Item = Range<usize>> {
    let mut end = 0;
    std::iter::from_fn(move || {
        let start = end + text[end..].find(is_part)?;
        end = text[start..].find(|it| !is_part(it)).map_or(text.len(), |at| start + at);
        Some(start..end)
    })
}

/// Names a secret's file that cannot be read. The user may have given the secret instead of its file, so the name is shown
/// only if it is evidently a path: it has a usual extension, or begins like `./` or `/etc`.
pub(crate) fn secret_path(path: &Path) -> String {
    let text = path.to_string_lossy();
    let is_plain = text.chars().all(|it| it.is_alphanumeric() || "/.-_~@ ".contains(it));
    let has_extension =
        path.extension().is_some_and(|it| FILE_EXTENSIONS.iter().any(|known| it == *known));
    let top = text.strip_prefix('/').and_then(|rest| rest.split('/').next());
    let is_absolute = top.is_some_and(|name| {
        name.len() >= 3 && name.bytes().all(|it| it.is_ascii_lowercase() || it == b'-')
    });
    let is_relative = ["./", "../", "~/"].iter().any(|start| text.starts_with(start));
    if is_plain && (has_extension || is_absolute || is_relative) {
        return text.into_owned();
    }
    "[hidden: it may be the secret instead of a file name]".to_owned()
}

/// Whether `text` has the form of a setting's name, so that a message may call it unknown.
pub(crate) fn is_name(text: &str) -> bool {
    let is_word = |word: &str| {
        word.bytes().all(|it| it.is_ascii_alphabetic()) || ["v2", "v3"].contains(&word)
    };
    text.split(['-', '_']).all(is_word)
}

/// Removes from a parser's `error` the parts of a password that wrong quoting has put elsewhere in `args`: in the argument
/// after the option's value, or in the option's name.
pub(crate) fn usage_error(error: &str, args: &[impl AsRef<OsStr>]) -> String {
    let args: Vec<_> = args.iter().map(|arg| arg.as_ref().to_string_lossy()).collect();
    let mut error = error.to_owned();
    for (at, arg) in args.iter().enumerate() {
        let Some((name, rest)) = option(arg) else { continue };
        let name = if name == "i" { "identity" } else { name };
        if !is_secret(name) {
            continue;
        }
        if !rest.is_empty() && !rest.starts_with('=') {
            // A parser takes everything up to the first `=` for the name.
            let rest = rest.split('=').next().unwrap_or(rest);
            error = error.replace(&format!("-{name}{rest}"), &format!("-{name} {HIDDEN}"));
        }
        // The value is taken for something else if the option has a single dash, or follows one that lacks its value.
        let value = args.get(at + 1).filter(|it| rest.is_empty() && !it.starts_with("--"));
        if let Some(value) = value {
            let hidden = format!("[hidden: the value of --{name}]");
            error = error
                .replace(&format!("{value:?}"), &hidden)
                .replace(&format!("'{value}'"), &hidden);
        } else if rest.len() > 1 && rest.starts_with('=') {
            let hidden = format!("--{name}={HIDDEN}");
            error =
                error.replace(&format!("{arg:?}"), &hidden).replace(&format!("'{arg}'"), &hidden);
        }
        let after_value = args.get(at + if rest.is_empty() { 2 } else { 1 });
        if let Some(word) = after_value.filter(|word| !word.starts_with("--")) {
            let hidden = format!("[hidden: the argument after the value of --{name}]");
            error =
                error.replace(&format!("{word:?}"), &hidden).replace(&format!("'{word}'"), &hidden);
        }
    }
    message(&error)
}

/// A valid command line without its passwords, and without secrets that stand in place of files that nobody has read yet.
pub(crate) fn command_line(args: &[String]) -> Vec<String> {
    let shown = |name: &str, value: &str| match name {
        _ if PASSWORD_OPTIONS.contains(&name) => HIDDEN.to_owned(),
        "auth-token" => message(value),
        _ => message(&secret_path(Path::new(value))),
    };
    let mut before = None;
    let redact = |arg: &String| match (before.take(), option(arg).filter(|it| is_secret(it.0))) {
        (Some(name), _) => shown(name, arg),
        (None, Some((name, ""))) => {
            before = SECRET_FILE_OPTIONS.into_iter().chain(PASSWORD_OPTIONS).find(|it| *it == name);
            arg.clone()
        }
        (None, Some((name, rest))) => {
            format!("--{name}={}", shown(name, rest.trim_start_matches('=')))
        }
        (None, None) => message(arg),
    };
    args.iter().map(redact).collect()
}

/// Whether the option or variable `name` of an object store holds a credential.
pub(crate) fn is_credential(name: &str) -> bool {
    CREDENTIAL_WORDS.iter().any(|it| name.to_lowercase().contains(it))
}

fn is_secret(name: &str) -> bool {
    PASSWORD_OPTIONS.contains(&name) || SECRET_FILE_OPTIONS.contains(&name)
}

/// Whether the option `name` has taken a secret option for its `value`, as in `--name $EMPTY --password x`. A parser must
/// refuse that, because later messages would quote the secret.
pub(crate) fn lacks_value(name: &str, value: &str) -> bool {
    let is_option = |(other, rest): (&str, &str)| {
        is_secret(other) && (rest.is_empty() || rest.starts_with('='))
    };
    !PASSWORD_OPTIONS.contains(&name) && option(value).is_some_and(is_option)
}

/// Calls [`note_login`] for each argument of a command line.
pub(crate) fn note_logins(args: &[impl AsRef<OsStr>]) {
    let mut before = String::new();
    for arg in args.iter().map(|arg| arg.as_ref().to_string_lossy()) {
        let (name, value) = option(&arg).unwrap_or((&before, &arg));
        note_login(name, value);
        before = option(&arg)
            .filter(|(_, rest)| rest.is_empty())
            .map_or("", |(name, _)| name)
            .to_owned();
    }
}

/// Makes [`message`] hide the password of `NAME:PASSWORD@HOST` in the `value` of the option `name`, if a message would not
/// show its form: parsers split it at many characters, and an endpoint needs no scheme. Does the same for the
/// values in the URL of a backup that may be credentials.
pub(crate) fn note_login(name: &str, value: &str) {
    url_values::note(value);
    let mut parts = value.split("://");
    let first = parts.next().unwrap_or_default();
    let takes_address = ADDRESS_OPTIONS.iter().any(|end| name.ends_with(end));
    let bare = password_in(first).filter(|_| takes_address);
    let is_odd = |password: &&str| !password.chars().all(char::is_alphanumeric);
    // A URL in the middle of an argument that belongs to no option is a client's data.
    let is_data = name.is_empty() && first.trim().contains(' ');
    let in_urls = parts.filter(|_| !is_data).filter_map(password_in).filter(is_odd);
    let mut known = LOGIN_PIECES.lock().unwrap_or_else(PoisonError::into_inner);
    for password in bare.into_iter().chain(in_urls) {
        let pieces = password.split(',').chain(password.split(|it: char| !it.is_alphanumeric()));
        let pieces = pieces.filter(|it| it.len() >= PIECE_CHARS_MIN && !HIDDEN.contains(it));
        known.extend(pieces.take(SECRETS_MAX).map(str::to_owned));
        // The longest come first, because a piece may be a part of another.
        known.sort_by(|a, b| b.len().cmp(&a.len()).then(a.cmp(b)));
        known.dedup();
        known.truncate(SECRETS_MAX);
    }
}

/// The password in a text between two `://`.
fn password_in(part: &str) -> Option<&str> {
    // In `--initial-cluster`, a member's name may have an `@`.
    let is_host = |at: &usize| {
        !part[*at..].split([',', '?', ';', ':']).next().is_some_and(|it| it.contains('='))
    };
    let at = part.rmatch_indices('@').map(|(at, _)| at).find(is_host)?;
    let (name, password) = part[..at].split_once(':')?;
    let is_path = name.contains(['/', '?', ' ', '"'])
        || part[..at].contains("unix:")
        || part[..at].contains("unixs:");
    (!is_path).then_some(password)
}

/// Splits `--NAME…` into the name and what follows it.
fn option(arg: &str) -> Option<(&str, &str)> {
    let body = arg.strip_prefix('-')?.trim_start_matches('-');
    Some(body.split_at(
        body.find(|it: char| !it.is_ascii_lowercase() && it != '-').unwrap_or(body.len()),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_replaced_and_the_cause_stays() {
        for (text, redacted) in [
            (
                "open -----BEGIN K-----\nab\n-----END K-----\n: gone",
                "open [hidden: the content of a PEM file]: gone",
            ),
            (
                r#"value "-----BEGIN K-----\nab" is bad"#,
                r#"value "[hidden: the content of a PEM file]" is bad"#,
            ),
            ("-----begin k----- ab -----end k-----", "[hidden: the content of a PEM file]"),
            ("'ab+c -----end k-----'", "'[hidden: the content of a PEM file]'"),
            ("# a\nAGE-SECRET-KEY-1AB!CD: gone", "# a\n[hidden: a secret key]: gone"),
            ("a=http://a:1,b=http://me:p/w@d@b:1 x", "a=http://a:1,b=http://[hidden]@b:1 x"),
            ("endpoint \"me:pw@b:1\"", "endpoint \"[hidden]@b:1\""),
            ("no end: [80, 82, 73, 86, 65, 84, 69, 32, 75, 69]: x", "no end: [hidden]: x"),
            ("cut: [80, 82, 73, 86, 65, 84, 69, 32, 75, 69, 8", "cut: [hidden]"),
            ("open --user=me:pw: gone", "open --user=[hidden]: gone"),
            ("\"info discovery-password:pw\" x", "\"info discovery-password:[hidden]\" x"),
            (
                "priv:\n 00:11:22:33:44:55:66:77:88:99:aa:\n bb\npub",
                "priv:\n [hidden: it looks like a key]pub",
            ),
            (
                "MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEH ab==: gone",
                "[hidden: it looks like a key]: gone",
            ),
        ] {
            assert_eq!(message(text), redacted);
        }
    }

    #[test]
    fn ordinary_messages_stay_as_they_are() {
        for text in [
            "/tmp/.tmpABCDE1/data/member/wal/0000000000000001.log: No such file",
            "/Users/Jo/Documents/Projects/Etcd3/certificates/server",
            "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256 is unknown",
            "unix:///run/etcd@1.sock, unix://@name, jo@example.com: ü",
            "expected AGE-SECRET-KEY-...",
            "the voters [1, 2, 3, 4, 5, 6, 7] at [::1]",
            "http://a:2379;http://b:2379: refused, says jo@example.com",
            "http://a:1 or http://[::1]:2379, http://HOST:PORT, http://a:23x9",
            "invalid user ID or password: give --user=",
            "/mnt/BACKUP-2026-12-29T03-00-00Z/etcd/db, /etc/ssl/ETCD-PROD-EU-WEST-1/Server-Key-2026.pem",
            "http://127.0.0.1:${PORT}, /etc/etcd/password:x.yml",
            "/var/lib/kubelet/pods/volumes/kubernetes/secrets/cluster1/etcd/pki/peer/server.key",
            "/mnt/persistentvolumes/kubernetes/production/controlplane01/etcd1/server.crt",
            "/var/lib/docker/volumes/e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855/db",
            "age1n59p6vssczz56agze72y3h9c6w8qsuhnvy40jaqvf9xxj3xkjassqknzpy",
            "E3B0C44298FC1C149AFBF4C8996FB92427AE41E4649B934CA495991B7852B855",
        ] {
            assert_eq!(message(text), text);
        }
    }

    #[test]
    fn text_with_very_many_secrets_is_cut() {
        for unit in ["age-secret-key-'", "-----BEGIN'", "a://b:c@d:1 "] {
            assert!(message(&unit.repeat(50_000)).len() < 2_000, "{unit}");
        }
    }

    #[test]
    fn pieces_of_a_password_in_a_url_are_hidden_wherever_they_appear() {
        note_logins(&[
            "http://a:1,https://me:walnut,gir$affe,7@b:1",
            "--endpoints",
            "me:walnuts@b",
        ]);
        assert_eq!(message("me:walnuts@b"), "me:[hidden]@b");
        note_logins(&[
            "--endpoints=a:1, http://me:lantern,7@b:1",
            "--tracing-address=me:copper,7@b:1",
        ]);
        assert_eq!(message("lantern, copper"), "[hidden], [hidden]");
        assert_eq!(message("\"me:walnut\", then gir$affe"), "\"me:[hidden]\", then [hidden]");
        for urls in [
            "m1@a=http://a:2380,second@a=http://b:1",
            "a=unix:/run/a,second@b",
            "file:///a:b second@c",
            "http://me:second@b:1",
        ] {
            note_login("initial-cluster", urls);
            assert_eq!(message("2380, second"), "2380, second", "{urls}");
        }
        note_login("value", "error: second try, mail jo@example.com");
        assert_eq!(message("second"), "second");
    }

    #[test]
    fn name_of_a_secret_file_is_shown_only_if_it_is_evidently_a_path() {
        let is_shown = |text: &str| secret_path(Path::new(text)) == text;
        assert!(
            ["/etc/ringd/jion", "./root", "certs/jwt.key", "root.txt"].into_iter().all(is_shown)
        );
        assert!(
            !["hunter2", "a b", "/Xy3/abc", "/abc/def=", "0f3a9c", "a.b"].into_iter().any(is_shown)
        );
    }

    proptest::proptest! {
        #[test]
        fn any_text_can_be_redacted(
            text in "(-----BEGIN|-----END|AGE-SECRET-KEY-|://|http://|--user|password|[@:\"' ,=ßİ—]|[a-zA-Z0-9]{1,40}){0,12}"
        ) {
            usage_error(&text, &text.split(' ').collect::<Vec<_>>());
            password_in(&text);
        }
    }
}
