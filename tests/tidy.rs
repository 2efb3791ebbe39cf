//! Style rules that can be checked mechanically: allowed imports, I/O only in the shell, and a few habits. The rules
//! are the tables below. The module `planted` proves that the checker finds violations.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fmt, fs, iter};

/// A table of allowed imports: each row has a module and the modules that it may import.
type Edges = &'static [(&'static str, &'static [&'static str])];

/// Each layer and the layers that it may import. A layer is a folder or file in `src/`, or the crate `wal`. All other
/// imports are forbidden, so that a new dependency is a deliberate change to this table.
const EDGES: Edges = &[
    // Leaves: they import no other layer, so each can be tested, replaced and read on its own.
    ("raft", &["mutants"]),
    // Switches that plant known bugs, to show that the tests find them. They compile to nothing in normal builds.
    ("mutants", &[]),
    ("store", &["cpu_cache", "mutants"]),
    ("h2", &[]),
    ("grpc", &[]),
    ("proto", &[]),
    ("wal", &[]),
    ("bbolt", &[]),
    ("tls", &[]),
    ("cpu_cache", &[]),
    ("text", &[]),
    ("redact", &[]),
    ("audit", &["text"]),
    ("usage", &["proto"]),
    ("config", &["tls", "text", "redact"]),
    // JSON instead of protobuf.
    ("gateway", &["proto"]),
    ("version", &[]),
    ("membership", &[]),
    // The decisions of a cluster that forms, repairs and resizes itself.
    ("autopilot", &["membership", "mutants"]),
    // Data model: revisions, leases, and applying entries to them.
    ("mvcc", &["store", "usage", "proto", "mutants"]),
    ("lease", &["store", "proto", "mutants"]),
    ("auth", &["proto"]),
    (
        "apply",
        &[
            "mvcc",
            "lease",
            "auth",
            "autopilot",
            "membership",
            "store",
            "proto",
            "version",
            "mutants",
        ],
    ),
    // The objects of the continuous backup, and the restore from them.
    ("archive", &["apply", "mvcc", "membership", "store", "bbolt", "proto", "version"]),
    // The node combines these layers. The simulator runs it too.
    (
        "node",
        &[
            "archive",
            "apply",
            "audit",
            "auth",
            "autopilot",
            "membership",
            "mvcc",
            "lease",
            "raft",
            "wal",
            "store",
            "proto",
            "version",
            "mutants",
            // To send snapshots to etcd members.
            "bbolt",
        ],
    ),
    // Services. The types of `wal`, `raft` and `store` only pass through, to and from the shell.
    (
        "rpc",
        &[
            "node",
            "apply",
            "auth",
            "autopilot",
            "membership",
            "mvcc",
            "lease",
            "audit",
            "usage",
            "text",
            "redact",
            "cpu_cache",
            "gateway",
            "h2",
            "grpc",
            "proto",
            "raft",
            "store",
            "wal",
            "bbolt",
            "version",
            "mutants",
        ],
    ),
    // etcd's file formats, for `adopt` and `export`.
    ("etcd", &["node", "apply", "membership", "raft", "proto"]),
    // The peer protocol and its connections. For etcd peers, it also converts entries to etcd's format.
    ("peer", &["node", "autopilot", "raft", "membership", "etcd", "version"]),
    // The life of a member: how it starts, joins, founds and leaves a cluster. The shell and the simulator drive it.
    (
        "member",
        &[
            "rpc",
            "peer",
            "node",
            "archive",
            "apply",
            "autopilot",
            "config",
            "redact",
            "gateway",
            "membership",
            "mvcc",
            "raft",
            "store",
            "wal",
            "version",
            "mutants",
        ],
    ),
    // The client side of HTTP/2 and gRPC.
    ("client", &["config", "h2", "grpc", "proto"]),
    // The load generator, which is just a client of the server.
    ("bench", &["client", "config", "h2", "grpc", "proto", "redact"]),
    // etcdctl: argument parsing and output formatting.
    ("ctl", &["client", "config", "gateway", "usage", "text", "redact", "proto", "version"]),
    // The I/O layer may import everything.
    (
        "shell",
        &[
            "member",
            "rpc",
            "peer",
            "archive",
            "node",
            "apply",
            "auth",
            "autopilot",
            "membership",
            "mvcc",
            "lease",
            "raft",
            "wal",
            "store",
            "h2",
            "grpc",
            "proto",
            "config",
            "tls",
            "version",
            "bench",
            "client",
            "ctl",
            "audit",
            "usage",
            "text",
            "redact",
            "bbolt",
            "etcd",
        ],
    ),
    // Re-exports for the tests.
    (
        "internals",
        &["member", "rpc", "h2", "archive", "node", "autopilot", "raft", "store", "mutants", "wal"],
    ),
    ("main", &["shell", "config", "version"]),
];

/// Each module directly in `src/shell/` (the layer that does the I/O), with the sibling modules that it may import.
/// `src/shell/mod.rs` may import all of them, and none of them may import from it.
const SHELL_EDGES: Edges = &[
    ("limits", &[]),
    ("stderr", &[]),
    ("progress_bar", &[]),
    ("optional_syscalls", &[]),
    ("log", &["limits"]),
    ("fatal", &["log"]),
    ("runtime", &["limits"]),
    ("process_metrics", &["runtime", "log", "optional_syscalls"]),
    ("disk", &["runtime", "fatal", "limits", "progress_bar", "optional_syscalls"]),
    // Self-signed certificates are written to disk.
    ("network", &["disk", "runtime", "limits", "optional_syscalls"]),
    ("client", &["network"]),
    ("archive", &["runtime"]),
    ("reactor", &["archive", "network", "disk", "runtime", "fatal", "log", "limits"]),
    (
        "startup",
        &["reactor", "client", "network", "disk", "runtime", "process_metrics", "log", "limits"],
    ),
    ("autopilot", &["archive", "reactor", "client", "network", "disk", "runtime", "log", "limits"]),
    ("compat", &["disk"]),
    (
        "commands",
        &[
            "archive",
            "autopilot",
            "startup",
            "client",
            "disk",
            "runtime",
            "compat",
            "limits",
            "progress_bar",
        ],
    ),
];

/// Paths of the I/O and clock APIs that only code in `src/shell/` may use. All other code consists of pure state
/// machines that receive their inputs and the time as arguments.
const WORLD: &[&[&str]] = &[
    &["glommio"],
    &["std", "fs"],
    &["std", "net"],
    &["std", "os", "unix", "fs"],
    &["std", "os", "unix", "net"],
    &["std", "thread", "sleep"],
    &["std", "time", "Instant"],
    &["std", "time", "SystemTime"],
    &["Instant", "now"],
    &["SystemTime", "now"],
];

/// The only folder that may use the `glommio` async runtime. All other code goes through this folder's interface.
const RUNTIME: &str = "src/shell/runtime/";

/// Files outside `src/shell/` that may use an I/O or clock API as an exception, each with the path of that API.
const WORLD_EXCEPTIONS: &[(&str, &[&str])] = &[
    // The store's memory map needs the file that it maps.
    ("src/store/map.rs", &["std", "fs"]),
    // A test that can rewrite its golden files.
    ("src/peer/golden.rs", &["std", "fs"]),
];

/// Maximum number of lines in a source file. A longer file is probably doing two things.
const LINES_MAX: usize = 1000;

/// Forbidden macros that mark unfinished code.
const UNFINISHED: &[&str] = &["todo", "unimplemented", "dbg"];

/// Forbidden attributes that disable or invert a test.
const SILENCED: &[&str] = &["ignore", "should_panic"];

/// Maximum number of code lines between a `SAFETY:` comment and its `unsafe`.
const SAFETY_DISTANCE_MAX: usize = 3;

#[derive(Debug, PartialEq, Eq)]
struct Fault {
    file: String,
    line: usize,
    what: String,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.file, self.line, self.what)
    }
}

#[test]
fn all_source_files_follow_the_style_rules() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut files = Vec::new();
    for folder in ["src", "wal", "tests", "benches"] {
        rust_files(&root.join(folder), &mut files);
    }
    files.push(root.join("build.rs"));
    assert!(files.len() > 20, "only {} files found below {}", files.len(), root.display());
    let mut faults = Vec::new();
    for path in files {
        let name = path.strip_prefix(root).unwrap().to_string_lossy().replace('\\', "/");
        faults.extend(check(&name, &fs::read_to_string(&path).unwrap()));
    }
    let lines: Vec<_> = faults.iter().map(Fault::to_string).collect();
    assert!(lines.is_empty(), "{} faults:\n{}", lines.len(), lines.join("\n"));
}

#[test]
fn every_top_level_module_has_a_rule_for_what_it_may_import() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for entry in fs::read_dir(src).unwrap() {
        let name = entry.unwrap().file_name().to_string_lossy().into_owned();
        let layer = name.trim_end_matches(".rs");
        assert!(layer == "lib" || allowed(layer).is_some(), "src/{name} is in no row of EDGES");
    }
}

#[test]
fn every_module_in_src_shell_has_a_rule_for_what_it_may_import() {
    let shell = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/shell");
    for entry in fs::read_dir(shell).unwrap() {
        let name = entry.unwrap().file_name().to_string_lossy().into_owned();
        let part = name.trim_end_matches(".rs");
        assert!(
            part == "mod" || row(SHELL_EDGES, part).is_some(),
            "src/shell/{name} is in no row of SHELL_EDGES"
        );
    }
}

#[test]
fn import_rules_allow_no_cycle_between_modules() {
    assert_eq!(find_cycle(EDGES), None);
    assert_eq!(find_cycle(SHELL_EDGES), None);
}

/// Looks for a cycle in a table of allowed imports. Returns the name of a module on the cycle, if there is one.
fn find_cycle(edges: Edges) -> Option<&'static str> {
    for (from, targets) in edges {
        let mut seen = BTreeSet::new();
        let mut next = targets.to_vec();
        while let Some(to) = next.pop() {
            if to == *from {
                return Some(to);
            }
            if seen.insert(to) {
                next.extend(row(edges, to).unwrap_or_else(|| panic!("{to} has no row")));
            }
        }
    }
    None
}

fn rust_files(folder: &Path, out: &mut Vec<PathBuf>) {
    let Ok(entries) = fs::read_dir(folder) else { return };
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    for path in paths {
        if path.is_dir() && path.file_name().is_some_and(|name| name != "target") {
            rust_files(&path, out);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            out.push(path);
        }
    }
}

fn allowed(layer: &str) -> Option<&'static [&'static str]> {
    row(EDGES, layer)
}

fn row(edges: Edges, name: &str) -> Option<&'static [&'static str]> {
    edges.iter().find(|(from, _)| *from == name).map(|(_, to)| *to)
}

/// Returns the top-level module that a source file belongs to (or `wal` for that crate), and how many modules deep the
/// file is below the crate root. Returns `None` for `src/lib.rs` and for files outside the two crates' sources.
fn layer(file: &str) -> Option<(&str, usize)> {
    if let Some(path) = file.strip_prefix("wal/src/") {
        return Some(("wal", module_depth(path)));
    }
    let path = file.strip_prefix("src/")?;
    let first = path.split('/').next()?.trim_end_matches(".rs");
    (first != "lib").then_some((first, module_depth(path)))
}

fn module_depth(path: &str) -> usize {
    let path = path.trim_end_matches(".rs");
    match path.rsplit_once('/') {
        Some((folder, "mod")) => folder.split('/').count(),
        None if matches!(path, "lib" | "main") => 0,
        _ => path.split('/').count(),
    }
}

fn check(file: &str, text: &str) -> Vec<Fault> {
    let mut faults = Vec::new();
    let mut fault =
        |line: usize, what: String| faults.push(Fault { file: file.to_owned(), line, what });
    let lines: Vec<&str> = text.lines().collect();
    if lines.len() > LINES_MAX {
        fault(lines.len(), format!("{} lines; at most {LINES_MAX}", lines.len()));
    }
    let tokens = tokens(text);
    for (at, token) in tokens.iter().enumerate() {
        let next = |n: usize| tokens.get(at + n).map_or("", |t| t.text.as_str());
        if token.text == "unsafe" && !has_safety_comment(&lines, token.line) {
            fault(token.line, "`unsafe` without a `SAFETY:` comment".to_owned());
        }
        if UNFINISHED.contains(&token.text.as_str()) && next(1) == "!" {
            fault(token.line, format!("`{}!`", token.text));
        }
        if token.text == "#" && next(1) == "[" {
            let attribute = tokens[at..].iter().take_while(|t| t.text != "]");
            for part in attribute.filter(|t| SILENCED.contains(&t.text.as_str())) {
                fault(part.line, format!("`#[{}]`", part.text));
            }
        }
    }
    let Some((layer, depth)) = layer(file) else { return faults };
    if !file.ends_with("tests.rs") && !file.contains("/tests/") && !text.starts_with("//!") {
        fault(1, "does not begin with a `//!` that says what it is".to_owned());
    }
    for Named { line, path } in paths(&tokens, layer, depth) {
        check_edge(layer, &path, |what| fault(line, what));
        check_shell_edge(file, &path, |what| fault(line, what));
        if layer != "shell" {
            check_world(file, &path, |what| fault(line, what));
        } else if path[0] == "glommio" && !file.starts_with(RUNTIME) {
            fault(line, format!("`{}`: only {RUNTIME} may name glommio", path.join("::")));
        }
    }
    faults
}

fn check_edge(from: &str, path: &[String], fault: impl FnOnce(String)) {
    let part = |at: usize| path.get(at).map_or("", String::as_str);
    let to = match part(0) {
        "wal" => "wal",
        // Inside `wal`, the crate is `wal` itself.
        "crate" if from == "wal" => "wal",
        "crate" | "ringd" => part(1),
        _ => return,
    };
    if to == "*" {
        fault(format!("`{}` hides who is imported", path.join("::")));
        return;
    }
    // Ignore imports within a layer, and macros or items at the crate root.
    if to == from || (allowed(to).is_none() && from != "wal" && part(0) != "wal") {
        return;
    }
    if !allowed(from).is_some_and(|list| list.contains(&to)) {
        fault(format!("`{}`: {from} may not name {to}", path.join("::")));
    }
}

fn check_shell_edge(file: &str, path: &[String], fault: impl FnOnce(String)) {
    let Some(in_shell) = file.strip_prefix("src/shell/") else { return };
    let from = in_shell.split(['/', '.']).next().unwrap_or_default();
    let part = |at: usize| path.get(at).map_or("", String::as_str);
    if from == "mod" || !matches!(part(0), "crate" | "ringd") || part(1) != "shell" {
        return;
    }
    let to = if row(SHELL_EDGES, part(2)).is_some() { part(2) } else { "mod.rs" };
    if to != from && !row(SHELL_EDGES, from).is_some_and(|list| list.contains(&to)) {
        fault(format!("`{}`: shell/{from} may not name shell/{to}", path.join("::")));
    }
}

fn check_world(file: &str, path: &[String], fault: impl FnOnce(String)) {
    let is_at = |rule: &[&str], at: usize| {
        path.get(at..at + rule.len()).is_some_and(|part| part.iter().eq(rule.iter()))
    };
    let broken = WORLD.iter().find(|rule| match rule[0] {
        "std" | "glommio" => is_at(rule, 0),
        _ => (0..path.len()).any(|at| is_at(rule, at)),
    });
    let Some(rule) = broken else { return };
    let excepted =
        WORLD_EXCEPTIONS.iter().any(|(excepted, what)| *excepted == file && what == rule);
    if !excepted {
        fault(format!("`{}`: only the shell may name {}", path.join("::"), rule.join("::")));
    }
}

/// Whether the `unsafe` on `line` has a `SAFETY:` comment on the same line or above. Attributes and the start of the
/// statement may come between them, but a blank line may not.
fn has_safety_comment(lines: &[&str], line: usize) -> bool {
    let says = |text: &str| text.contains("// SAFETY:") || text.contains("/// # Safety");
    let here = lines.get(line - 1).copied().unwrap_or("");
    if says(here) {
        return true;
    }
    let mut code = 0;
    for above in lines[..line - 1].iter().rev().map(|text| text.trim()) {
        if above.starts_with("//") {
            if says(above) {
                return true;
            }
        } else if above.is_empty() || code == SAFETY_DISTANCE_MAX {
            return false;
        } else if !above.starts_with("#[") {
            code += 1;
        }
    }
    false
}

/// A token: an identifier, `::`, or any other single character.
#[derive(Debug, PartialEq, Eq)]
struct Token {
    line: usize,
    text: String,
}

/// Tokenizes a file, skipping comments, strings, character literals and the quotes of lifetimes.
fn tokens(text: &str) -> Vec<Token> {
    let chars: Vec<char> = text.chars().collect();
    let mut out = Vec::new();
    let (mut at, mut line) = (0, 1);
    while let Some(&c) = chars.get(at) {
        let rest = &chars[at..];
        let length = match c {
            '/' if starts(rest, "//") => rest.iter().take_while(|&&c| c != '\n').count(),
            '/' if starts(rest, "/*") => block_comment(rest),
            '"' => string(rest),
            '\'' => character_or_lifetime(rest),
            c if c.is_alphabetic() || c == '_' => {
                let word = rest.iter().take_while(|&&c| c.is_alphanumeric() || c == '_').count();
                match prefixed_string(rest, word) {
                    Some(length) => length,
                    None => {
                        out.push(Token { line, text: rest[..word].iter().collect() });
                        word
                    }
                }
            }
            ':' if starts(rest, "::") => {
                out.push(Token { line, text: "::".to_owned() });
                2
            }
            c if c.is_whitespace() => 1,
            c => {
                out.push(Token { line, text: c.to_string() });
                1
            }
        };
        line += rest[..length].iter().filter(|&&c| c == '\n').count();
        at += length;
    }
    out
}

fn starts(chars: &[char], with: &str) -> bool {
    with.chars().enumerate().all(|(at, c)| chars.get(at) == Some(&c))
}

fn block_comment(chars: &[char]) -> usize {
    let (mut at, mut open) = (0, 0);
    while at < chars.len() {
        if starts(&chars[at..], "/*") {
            open += 1;
            at += 2;
        } else if starts(&chars[at..], "*/") {
            open -= 1;
            at += 2;
            if open == 0 {
                break;
            }
        } else {
            at += 1;
        }
    }
    at.min(chars.len())
}

fn string(chars: &[char]) -> usize {
    let mut at = 1;
    while at < chars.len() {
        match chars[at] {
            '\\' => at += 2,
            '"' => return at + 1,
            _ => at += 1,
        }
    }
    chars.len()
}

/// Returns the length in characters of the raw, byte or C string literal at the start of `chars`, if there is one.
/// `word` is the number of letters before the quote or `#`, such as 2 for `br"..."`.
fn prefixed_string(chars: &[char], word: usize) -> Option<usize> {
    let prefix: String = chars[..word].iter().collect();
    let raw = match prefix.as_str() {
        "r" | "br" | "cr" => true,
        "b" | "c" => false,
        _ => return None,
    };
    let rest = &chars[word..];
    if !raw {
        return match rest.first() {
            Some('"') => Some(word + string(rest)),
            Some('\'') => Some(word + character_or_lifetime(rest)),
            _ => None,
        };
    }
    let hashes = rest.iter().take_while(|&&c| c == '#').count();
    if rest.get(hashes) != Some(&'"') {
        return None;
    }
    let end: String = iter::once('"').chain(iter::repeat_n('#', hashes)).collect();
    let body = &rest[hashes + 1..];
    let length = (0..body.len()).find(|&at| starts(&body[at..], &end)).unwrap_or(body.len());
    Some((word + hashes + 1 + length + end.len()).min(chars.len()))
}

fn character_or_lifetime(chars: &[char]) -> usize {
    match (chars.get(1), chars.get(2)) {
        (Some('\\'), _) => {
            let end = chars.iter().skip(3).position(|&c| c == '\'');
            end.map_or(chars.len(), |end| end + 4)
        }
        (Some(_), Some('\'')) => 3,
        _ => 1,
    }
}

/// A Rust path such as `crate::store::Map` that was found in a source file, with its line number. A last segment of `*`
/// stands for a glob import. A leading `super` stays until [`resolve`] rewrites it.
#[derive(Debug, PartialEq, Eq)]
struct Named {
    line: usize,
    path: Vec<String>,
}

/// Finds in a file's tokens all Rust paths with at least two segments, and all imports of a bare crate name. To resolve
/// `super`, it needs `layer`, the file's top-level module, and `depth`, how many modules deep the file is below the
/// crate root.
fn paths(tokens: &[Token], layer: &str, depth: usize) -> Vec<Named> {
    let mut out = Vec::new();
    // For each open brace, whether it opened a module.
    let mut braces = Vec::new();
    let mut at = 0;
    while let Some(token) = tokens.get(at) {
        let text = |n: usize| tokens.get(n).map_or("", |t| t.text.as_str());
        match token.text.as_str() {
            "{" => braces.push(at >= 2 && text(at - 2) == "mod"),
            "}" => {
                braces.pop();
            }
            _ => {}
        }
        let is_part = is_word(&token.text) && !BEFORE_PATHS.contains(&token.text.as_str());
        let starts_path = is_part && (at == 0 || text(at - 1) != "::");
        let global = token.text == "::" && is_word(text(at + 1)) && !follows_a_part(tokens, at);
        let start = if global { at + 1 } else { at };
        let alone = !global && at > 0 && matches!(text(at - 1), "use" | "crate");
        if (starts_path && (text(at + 1) == "::" || alone)) || global {
            let mut found = Vec::new();
            at = tree(tokens, start, &[], &mut found);
            let inside = depth + braces.iter().filter(|is_module| **is_module).count();
            out.extend(found.into_iter().map(|named| resolve(named, layer, inside)));
        } else {
            at += 1;
        }
    }
    out
}

fn is_word(text: &str) -> bool {
    text.starts_with(|c: char| c.is_alphabetic() || c == '_')
}

/// Keywords that may precede a path with a leading `::` without being part of it.
const BEFORE_PATHS: &[&str] =
    &["use", "return", "in", "as", "mut", "dyn", "impl", "for", "where", "match", "if", "else"];

/// Whether the `::` at `at` continues a path, as in `a::<T>::b` or `<T>::b`.
fn follows_a_part(tokens: &[Token], at: usize) -> bool {
    let Some(before) = at.checked_sub(1).and_then(|at| tokens.get(at)) else { return false };
    let is_part = is_word(&before.text) && !BEFORE_PATHS.contains(&before.text.as_str());
    is_part || matches!(before.text.as_str(), ">" | "]" | ")")
}

/// Parses one `use` tree, such as `a::{b, c::*}`, that starts at token `at`. Appends each of its paths to `out`,
/// prefixed with `before`. Returns the index of the first token after the tree.
fn tree(tokens: &[Token], mut at: usize, before: &[String], out: &mut Vec<Named>) -> usize {
    let mut path = before.to_vec();
    let line = tokens.get(at).map_or(0, |t| t.line);
    while let Some(token) = tokens.get(at) {
        let more = tokens.get(at + 1).is_some_and(|next| next.text == "::");
        match token.text.as_str() {
            "{" => {
                at += 1;
                while let Some(inner) = tokens.get(at).filter(|t| t.text != "}") {
                    if inner.text == "as" {
                        at += 2;
                    } else if is_word(&inner.text) || matches!(inner.text.as_str(), "*" | "{") {
                        at = tree(tokens, at, &path, out);
                    } else {
                        at += 1;
                    }
                }
                return at + 1;
            }
            "*" => {
                path.push("*".to_owned());
                at += 1;
                break;
            }
            word if is_word(word) => {
                path.push(word.to_owned());
                at += 1;
                if !more {
                    break;
                }
                at += 1;
            }
            // A turbofish. The paths inside it are found separately.
            _ => break,
        }
    }
    out.push(Named { line, path });
    at
}

/// Makes a path that starts with `super` absolute. `depth` is how many modules deep the path's use is below the crate
/// root. `super::super::x` becomes `crate::x` if it climbs to the crate root, and `crate::<layer>::x` if it climbs to
/// the top-level module `layer`. Other paths are returned unchanged.
fn resolve(named: Named, layer: &str, depth: usize) -> Named {
    let climbs = named.path.iter().take_while(|part| *part == "super").count();
    if climbs == 0 || climbs + 1 < depth {
        return named;
    }
    let root = iter::once("crate").chain((climbs < depth).then_some(layer)).map(str::to_owned);
    Named { line: named.line, path: root.chain(named.path.into_iter().skip(climbs)).collect() }
}

/// Tests of this file's style checks, on code snippets that break the rules on purpose.
mod planted {
    use super::*;

    const HEAD: &str = "//! A head.\n";

    fn faults(file: &str, code: &str) -> Vec<String> {
        check(file, &format!("{HEAD}{code}")).into_iter().map(|f| f.what).collect()
    }

    #[track_caller]
    fn fails(file: &str, code: &str, what: &str) {
        let faults = faults(file, code);
        assert!(faults.iter().any(|f| f.contains(what)), "{code:?} in {file}: {faults:?}");
    }

    #[track_caller]
    fn passes(file: &str, code: &str) {
        assert_eq!(faults(file, code), Vec::<String>::new(), "{code:?} in {file}");
    }

    #[test]
    fn forbidden_import_is_detected_in_any_syntax() {
        let wrong = "store may not name mvcc";
        for code in [
            "use crate::mvcc;",
            "use crate::mvcc::Revision;",
            "use crate::{mvcc, version};",
            "use crate::{store::Page, mvcc::{self, Revision as R}};",
            "pub use crate::mvcc::*;",
            "use ringd::mvcc;",
            "use ::ringd::mvcc;",
            "fn f() -> crate::mvcc::Revision { }",
            "fn f(r: &mut crate::mvcc::Revision) { }",
            "fn f() { g::<crate::mvcc::R>(crate\n  ::mvcc::new()) }",
            "use super::super::mvcc::Revision;",
            "mod tests { use super::super::super::mvcc; }",
            "macro_rules! m { () => { $crate::mvcc::x() } }",
        ] {
            fails("src/store/page.rs", code, wrong);
        }
        fails("src/store/mod.rs", "use super::mvcc;", wrong);
        fails("src/store/tree/edit.rs", "use super::super::super::mvcc;", wrong);
        fails("src/node/mod.rs", "use crate::rpc::Server;", "node may not name rpc");
        fails("src/raft/log.rs", "use wal::Writer;", "raft may not name wal");
        fails("src/raft/log.rs", "use wal;", "raft may not name wal");
        fails("src/mvcc/mod.rs", "use crate::*;", "hides who is imported");
    }

    #[test]
    fn import_check_accepts_allowed_imports_and_ignores_comments_and_strings() {
        for code in [
            "use crate::store::Store; use crate::{proto, store::{Tree, View}};",
            "use crate::mvcc::Revision; use super::*; use super::rpc::x;",
            "// crate::rpc\n/* crate::rpc /* crate::rpc */ */\n/// crate::rpc::Server\nfn f() {}",
            "const S: &str = \"crate::rpc \\\" crate::rpc\";",
            "const S: &str = r#\"crate::rpc \" crate::rpc\"#; const B: &[u8] = b\"crate::rpc\";",
            "fn f<'a>(x: &'a str) { let c = '\"'; let d = '\\''; let e = '\\u{7f}'; }",
            "fn f() { let rpc = 1; x.wal = rpc; std::iter::once(1); }",
            "mod tests { use super::super::range; }",
        ] {
            passes("src/mvcc/range.rs", code);
        }
        passes("src/node/mod.rs", "use wal::{Op, Writer}; use crate::raft;");
        passes("wal/src/writer.rs", "use crate::record::Record; use super::segment;");
        passes("src/shell/mod.rs", "use crate::{rpc, node, config}; use wal::Op;");
        passes("src/lib.rs", "pub mod rpc; pub use crate::rpc::Server;");
    }

    #[test]
    fn lint_detects_forbidden_imports_between_modules_in_src_shell() {
        let wrong = "shell/disk may not name shell/commands";
        for code in [
            "use crate::shell::commands::out;",
            "use crate::shell::{fatal, commands::out};",
            "fn f() { crate::shell::commands::out::print(x) }",
            "use super::super::commands;",
            "mod tests { use super::super::super::commands; }",
        ] {
            fails("src/shell/disk/files.rs", code, wrong);
        }
        fails("src/shell/disk/mod.rs", "use super::commands;", wrong);
        fails("src/shell/limits.rs", "use super::disk;", "shell/limits may not name shell/disk");
        for code in ["use crate::shell::run;", "use crate::shell::*;", "use crate::shell;"] {
            fails("src/shell/commands/out.rs", code, "may not name shell/mod.rs");
        }
        passes("src/shell/disk/files.rs", "use crate::shell::{disk::warm, runtime}; use super::*;");
        passes("src/shell/mod.rs", "use crate::shell::commands;");
    }

    #[test]
    fn lint_detects_import_rules_that_allow_a_dependency_cycle() {
        assert_eq!(find_cycle(&[("a", &["b"]), ("b", &["c"]), ("c", &["b"])]), Some("b"));
        assert_eq!(find_cycle(&[("a", &["b", "c"]), ("b", &["c"]), ("c", &[])]), None);
    }

    #[test]
    fn lint_rejects_io_and_clock_access_outside_src_shell() {
        for code in [
            "use glommio::net::TcpStream;",
            "use glommio;",
            "extern crate glommio;",
            "use std::fs;",
            "use std::{fmt, fs::File};",
            "use std::{io::{self, Read}, net};",
            "fn f() { std::fs::read(p) }",
            "fn f() { ::std::fs::read(p) }",
            "use std::os::unix::fs::FileExt;",
            "use std::time::Instant;",
            "use std::time::{Duration, SystemTime};",
            "fn f() { time::Instant::now() }",
            "fn f() { Instant::now() }",
            "fn f() { SystemTime::now() }",
            "fn f() { std::thread::sleep(d) }",
        ] {
            fails("src/mvcc/mod.rs", code, "only the shell may name");
            fails("wal/src/writer.rs", code, "only the shell may name");
            passes("src/shell/runtime/clock.rs", code);
        }
        for code in ["use glommio::net::TcpStream;", "fn f() { glommio::spawn_local(g()) }"] {
            fails("src/shell/reactor.rs", code, "only src/shell/runtime/ may name glommio");
        }
        passes("src/shell/reactor.rs", "// glommio\nuse std::fs; use crate::shell::runtime;");
        for code in [
            "use std::time::Duration;",
            "use core::net::IpAddr;",
            "fn f(now: Now) { now.fs().net() }",
            "// Instant::now()\nconst S: &str = \"std::fs\";",
        ] {
            passes("src/mvcc/mod.rs", code);
        }
        passes("src/store/map.rs", "use std::fs::File;");
        fails("src/store/map.rs", "use std::net::TcpStream;", "only the shell may name std::net");
        fails("src/store/page.rs", "use std::fs::File;", "only the shell may name std::fs");
    }

    #[test]
    fn unsafe_code_requires_a_safety_comment() {
        for code in [
            "fn f() { unsafe { g() } }",
            "// SAFETY: of the other one.\n\nunsafe { g() }",
            "// Safe, somehow.\nunsafe { g() }",
            "// SAFETY: too far away.\nlet a =\n b(\nc,\nd,\n unsafe { g() });",
            "const S: &str = \"// SAFETY:\";\n\nunsafe impl Send for X {}",
        ] {
            fails("src/store/map.rs", code, "without a `SAFETY:`");
            fails("tests/crash.rs", code, "without a `SAFETY:`");
        }
        for code in [
            "// SAFETY: g has no preconditions.\nunsafe { g() }",
            "// SAFETY: g has\n// no preconditions.\nlet x =\n    unsafe { g() };",
            "unsafe { g() } // SAFETY: g has no preconditions.",
            "/// # Safety\n/// The pointer is valid.\n#[inline]\npub unsafe fn f() {}",
            "// unsafe\nconst S: &str = \"unsafe\";",
        ] {
            passes("src/store/map.rs", code);
        }
    }

    #[test]
    fn ignored_tests_and_todo_macros_are_detected() {
        for (code, what) in [
            ("#[test]\n#[ignore]\nfn t() {}", "#[ignore]"),
            ("#[ignore = \"slow\"]\nfn t() {}", "#[ignore]"),
            ("#[cfg_attr(unix, ignore)]\nfn t() {}", "#[ignore]"),
            ("#[should_panic(expected = \"x\")]\nfn t() {}", "#[should_panic]"),
            ("fn f() { todo!() }", "todo!"),
            ("fn f() { unimplemented!(\"x\") }", "unimplemented!"),
            ("fn f() { dbg!(x) }", "dbg!"),
        ] {
            fails("tests/wire/main.rs", code, what);
        }
        passes("tests/wire/main.rs", "fn f() { ignore(dbg); let todo = ignore; }");
    }

    #[test]
    fn long_files_and_missing_module_docs_are_detected() {
        let long = "fn f() {}\n".repeat(LINES_MAX);
        fails("src/mvcc/mod.rs", &long, "1001 lines");
        passes("src/mvcc/mod.rs", &"fn f() {}\n".repeat(LINES_MAX - 1));
        let what = |file: &str| check(file, "fn f() {}").into_iter().map(|f| f.what).next();
        assert!(what("src/mvcc/mod.rs").is_some_and(|w| w.contains("does not begin with")));
        assert_eq!(what("src/mvcc/tests.rs"), None);
        assert_eq!(what("tests/tidy.rs"), None);
    }

    #[test]
    fn style_violation_is_reported_with_file_and_line() {
        let code = "//! Head.\n/* a\nb */ const S: &str = \"\n\n\";\nuse crate::rpc;\n";
        let faults: Vec<_> = check("src/h2/mod.rs", code).iter().map(Fault::to_string).collect();
        assert_eq!(faults, ["src/h2/mod.rs:6: `crate::rpc`: h2 may not name rpc"]);
    }
}
