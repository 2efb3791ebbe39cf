//! Normalizes request paths like Go's `http.ServeMux`: a non-canonical path is redirected to its canonical form, and
//! percent escapes are decoded.

/// Returns the canonical path to redirect a request to, or `None` if `target` needs no redirect. A path is redirected
/// if it has empty, `.` or `..` segments, or is `/v3` without a trailing slash. The query string is kept.
pub fn moved(target: &str) -> Option<String> {
    let (path, query) = target.split_at(target.find('?').unwrap_or(target.len()));
    if !path.starts_with('/') {
        return None;
    }
    let clean = if path == "/v3" { "/v3/".to_owned() } else { clean(path) };
    (clean != path).then(|| clean + query)
}

/// Removes empty and `.` segments from a path and resolves `..`, like Go's `path.Clean`, but keeps a trailing slash.
fn clean(path: &str) -> String {
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => _ = segments.pop(),
            segment => segments.push(segment),
        }
    }
    let mut clean = String::with_capacity(path.len());
    for segment in segments {
        clean.push('/');
        clean.push_str(segment);
    }
    if clean.is_empty() || path.ends_with('/') {
        clean.push('/');
    }
    clean
}

/// Decodes the percent escapes in a URL path. Returns `None` if an escape is malformed.
///
/// A path with an escaped slash (`%2F`) in its first segment is returned undecoded, so that it matches no HTTP handler.
/// Decoding would split that segment in two, and the first part could select the wrong handler.
pub fn unescaped(path: &str) -> Option<String> {
    if !path.contains('%') {
        return Some(path.to_owned());
    }
    let mut octets = Vec::with_capacity(path.len());
    let mut rest = path.as_bytes();
    let mut has_slash_in_first = false;
    // The length of the path after its first segment.
    let later_bytes = path.bytes().skip(1).skip_while(|octet| *octet != b'/').count();
    while let Some((&octet, after)) = rest.split_first() {
        rest = after;
        if octet != b'%' {
            octets.push(octet);
            continue;
        }
        let (digits, after) = rest.split_first_chunk::<2>()?;
        let digit = |digit: u8| char::from(digit).to_digit(16);
        let octet = (digit(digits[0])? * 16 + digit(digits[1])?) as u8;
        has_slash_in_first |= octet == b'/' && after.len() >= later_bytes;
        octets.push(octet);
        rest = after;
    }
    if has_slash_in_first {
        return Some(path.to_owned());
    }
    Some(String::from_utf8_lossy(&octets).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_canonical_paths_are_redirected() {
        let cases = [
            ("/health", None),
            ("/", None),
            ("/v3/", None),
            ("/v3?a", Some("/v3/?a")),
            ("/health?a=//", None),
            ("*", None),
            ("", None),
            ("//health", Some("/health")),
            ("//v3//kv/range?x=1", Some("/v3/kv/range?x=1")),
            ("/a/./b/../c/", Some("/a/c/")),
            ("/..", Some("/")),
            ("//", Some("/")),
            ("/livez//", Some("/livez/")),
        ];
        for (target, expected) in cases {
            assert_eq!(moved(target).as_deref(), expected, "{target}");
        }
    }

    #[test]
    fn percent_escapes_in_paths_are_decoded() {
        let cases = [
            ("/health", Some("/health")),
            ("/%68ealth", Some("/health")),
            ("/v3/kv%2Frange", Some("/v3/kv/range")),
            ("/v3%2fkv/range", Some("/v3%2fkv/range")),
            ("/v3%2f/kv", Some("/v3%2f/kv")),
            ("/v3/%2f", Some("/v3//")),
            ("/%C3%a9", Some("/é")),
            ("/%ff", Some("/\u{fffd}")),
            ("/%", None),
            ("/%6", None),
            ("/%6g", None),
            ("/%+1", None),
        ];
        for (path, expected) in cases {
            assert_eq!(unescaped(path).as_deref(), expected, "{path}");
        }
        // This would take hours if each slash began a search.
        let long = format!("/{}{}", "a".repeat(5_000_000), "%2f".repeat(1_000_000));
        assert!(unescaped(&long) == Some(long));
    }
}
