//! Checks the documents against the code: format diagrams and constants, flags, the tests named by the guarantees, the
//! client examples, all links, and the README's commands.
//!
//! In `docs/FORMAT.md`:
//! - a diagram follows a line `<!-- drawing: FILE -->` and must equal one in that file's module comment;
//! - a constant is a table row `| NAME | VALUE | FILE | … |` and must have that value in that file;
//! - every diagram of the files in [`FORMAT_FILES`] must be shown.
//!
//! So these tests fail if the format changes and the document does not. `UPDATE=1` copies the diagrams over.

#[allow(dead_code)]
#[path = "wire/ports.rs"]
mod ports;
mod readme;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Files whose module comments have diagrams of an on-disk or wire format.
const FORMAT_FILES: &[&str] = &[
    "wal/src/batch.rs",
    "wal/src/compression.rs",
    "wal/src/record.rs",
    "wal/src/sector.rs",
    "src/store/long_key.rs",
    "src/store/page.rs",
    "src/store/node.rs",
    "src/store/meta.rs",
    "src/store/overflow.rs",
    "src/node/log/record.rs",
    "src/node/snapshot/format.rs",
    "src/mvcc/keys.rs",
    "src/mvcc/record.rs",
    "src/mvcc/compression.rs",
    "src/mvcc/lz4.rs",
    "src/apply/state.rs",
    "src/raft/codec.rs",
    "src/shell/disk/data_dir.rs",
    "src/shell/disk/volume.rs",
    "src/peer/reports.rs",
    "src/peer/claims.rs",
    "src/peer/frame.rs",
    "src/peer/hello.rs",
    "src/node/backup/clock_record.rs",
    "src/peer/codec.rs",
];

/// Source files in which the test looks up a constant that another constant's definition refers to, if it is not
/// defined in the same file.
const LIMITS_FILES: &[&str] = &["wal/src/limits.rs", "src/store/limits.rs", "src/store/page.rs"];

/// Maximum size of a documentation page that is meant to be read from start to end.
const PAGE_BYTES_MAX: usize = 20_000;
/// Documentation pages for looking things up. They may be larger than `PAGE_BYTES_MAX`.
const REFERENCES: &[&str] = &["docs/CONFIGURATION.md", "docs/FORMAT.md"];

/// Pages in which each guarantee must name the tests that check it.
const GUARANTEES: &[&str] =
    &["docs/GUARANTEES.md", "docs/GUARANTEES-OPERATIONS.md", "docs/GUARANTEES-API.md"];

/// README.md, CONTRIBUTING.md and all pages in `docs`.
fn documents() -> Vec<String> {
    let pages = fs::read_dir(root().join("docs")).expect("the folder of the pages");
    let names = pages.map(|entry| entry.expect("an entry").file_name());
    let names = names.map(|name| name.to_str().expect("a name of text").to_owned());
    let pages = names.filter(|name| name.ends_with(".md")).map(|name| format!("docs/{name}"));
    ["README.md", "CONTRIBUTING.md"].map(str::to_owned).into_iter().chain(pages).collect()
}

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn read(file: &str) -> String {
    fs::read_to_string(root().join(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
}

#[test]
fn format_document_diagrams_match_the_code() {
    let mut document = read("docs/FORMAT.md");
    if std::env::var_os("UPDATE").is_some() {
        document = redrawn(&document, &|file| drawings(&read(file)));
        fs::write(root().join("docs/FORMAT.md"), &document).unwrap();
    }
    let shown = shown_drawings(&document);
    let mut faults = Vec::new();
    for (file, drawing) in &shown {
        if !FORMAT_FILES.contains(&file.as_str()) {
            faults.push(format!("{file} is shown, but not in FORMAT_FILES"));
        } else if !drawings(&read(file)).contains(drawing) {
            faults.push(format!("the head of {file} does not have this drawing:\n{drawing}"));
        }
    }
    for file in FORMAT_FILES {
        let there = drawings(&read(file));
        if there.is_empty() {
            faults.push(format!("{file} has no drawing"));
        }
        for drawing in there {
            if !shown.contains(&((*file).to_owned(), drawing.clone())) {
                faults.push(format!("docs/FORMAT.md does not show this of {file}:\n{drawing}"));
            }
        }
    }
    let hint = "UPDATE=1 takes the drawings over; what is written around them is for you to read";
    assert!(faults.is_empty(), "{}\n\n{hint}", faults.join("\n\n"));
}

#[test]
fn format_document_constants_match_the_code() {
    let rows = constants(&read("docs/FORMAT.md"));
    assert!(rows.len() > 5, "only {} constants in docs/FORMAT.md", rows.len());
    let mut faults = Vec::new();
    for Constant { name, value, file } in rows {
        let found = value_of(&name, &file, &read);
        let expected = parse_value(&value);
        if found.is_none() || found != expected {
            faults.push(format!("{name} of {file} is {found:?}, the document says {value}"));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn configuration_page_matches_the_flags() {
    let expected = ringd::config::reference();
    if std::env::var_os("UPDATE").is_some() {
        fs::write(root().join("docs/CONFIGURATION.md"), &expected).unwrap();
    }
    let is_current = read("docs/CONFIGURATION.md") == expected;
    assert!(is_current, "docs/CONFIGURATION.md is out of date: run this test with UPDATE=1");
}

#[test]
fn guarantee_documents_name_only_tests_that_exist() {
    let mut functions = BTreeSet::new();
    for folder in ["src", "tests", "wal"] {
        functions_below(&root().join(folder), &mut functions);
    }
    for page in GUARANTEES {
        let document = read(page);
        let promises: Vec<_> = document.split("\n- ").skip(1).collect();
        assert!(promises.len() > 20, "only {} promises in {page}", promises.len());
        for promise in promises {
            let promise = promise.split("\n\n").next().unwrap_or_default();
            let tests: Vec<_> = promise.split('`').filter(|name| is_test_name(name)).collect();
            assert!(!tests.is_empty(), "{page}: no test for {promise}");
            for test in tests {
                assert!(functions.contains(test), "{page}: there is no test {test}");
            }
        }
    }
}

fn is_test_name(text: &str) -> bool {
    let is_part = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    text.contains('_') && text.chars().all(is_part)
}

/// Adds to `functions` the names of all functions in the Rust files in `folder` and its subfolders.
fn functions_below(folder: &Path, functions: &mut BTreeSet<String>) {
    for entry in fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            functions_below(&path, functions);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = fs::read_to_string(&path).expect("a source file");
            let heads = source.split("fn ").skip(1).filter_map(|rest| rest.split_once('('));
            functions.extend(heads.map(|(name, _)| name.to_owned()));
        }
    }
}

#[test]
fn code_in_clients_md_matches_the_example_files() {
    const PAGE: &str = "docs/CLIENTS.md";
    let mut document = read(PAGE);
    let files: Vec<_> = shown_files(&document).into_iter().map(|(file, _)| file).collect();
    assert!(files.len() >= 4, "only {files:?} in {PAGE}");
    if std::env::var_os("UPDATE").is_some() {
        for file in &files {
            let (before, rest) = document.split_once(&format!("<!-- file: {file} -->\n")).unwrap();
            let (fence, rest) = rest.split_once('\n').unwrap();
            let (_, after) = rest.split_once("\n```\n").unwrap();
            let text = read(file);
            document = format!(
                "{before}<!-- file: {file} -->\n{fence}\n{}\n```\n{after}",
                text.trim_end()
            );
        }
        fs::write(root().join(PAGE), &document).unwrap();
    }
    for (file, text) in shown_files(&document) {
        assert_eq!(text, read(&file).trim_end(), "{PAGE} and {file}: UPDATE=1 takes the file over");
    }
}

/// Finds the code blocks in a Markdown page that follow a `<!-- file: PATH -->` comment. Returns the path and the
/// block's text for each.
fn shown_files(document: &str) -> Vec<(String, String)> {
    let parts = document.split("<!-- file: ").skip(1);
    let shown = parts.map(|part| {
        let (file, rest) =
            part.split_once(" -->\n```").expect("a block behind `<!-- file: PATH -->`");
        let (_, rest) = rest.split_once('\n').expect("the language of the block");
        let (text, _) = rest.split_once("\n```\n").expect("the end of the block");
        (file.to_owned(), text.to_owned())
    });
    shown.collect()
}

#[test]
fn readme_results_match_the_benchmarks_page() {
    let (readme, page) = (read("README.md"), read("docs/BENCHMARKS.md"));
    let (_, rest) =
        readme.split_once("<!-- results in short -->").expect("the start of the results");
    let (results, _) = rest.split_once("<!-- end of results -->").expect("their end");
    let rows: Vec<_> = results.lines().filter(|line| line.starts_with("| ")).skip(1).collect();
    assert!(rows.len() > 2, "README.md has only {} results", rows.len());
    for row in rows {
        assert!(page.contains(row), "docs/BENCHMARKS.md lacks {row}");
    }
}

#[test]
fn documentation_pages_stay_within_the_size_limit() {
    for document in documents().iter().filter(|name| !REFERENCES.contains(&name.as_str())) {
        let bytes = read(document).len();
        assert!(bytes <= PAGE_BYTES_MAX, "{document} has {bytes} bytes, above {PAGE_BYTES_MAX}");
    }
}

#[test]
fn documents_have_no_broken_links() {
    let mut faults = Vec::new();
    for document in documents() {
        let folder = root().join(&document).parent().unwrap().to_path_buf();
        for (text, target) in links(&read(&document)) {
            let (file, section) = target.split_once('#').unwrap_or((&target, ""));
            let path = if file.is_empty() { root().join(&document) } else { folder.join(file) };
            let is_there = || {
                let page = fs::read_to_string(&path).unwrap_or_default();
                path.exists() && (section.is_empty() || anchors(&page).any(|name| name == section))
            };
            if !target.starts_with("http") && !is_there() {
                faults.push(format!("{document}: [{text}]({target})"));
            }
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

/// The link anchors of a page's headings.
fn anchors(page: &str) -> impl Iterator<Item = String> {
    let heads = page.lines().filter(|line| line.starts_with('#'));
    let heads = heads.filter_map(|line| line.trim_start_matches('#').strip_prefix(' '));
    heads.map(|head| {
        let kept = head.to_lowercase().replace(' ', "-");
        kept.chars().filter(|c| c.is_alphanumeric() || *c == '-' || *c == '_').collect()
    })
}

#[test]
fn ci_runs_the_test_command_from_the_readme() {
    let document = read("README.md");
    let (_, section) = document.split_once("## Test it\n").expect("the section on tests");
    let command = *readme::commands(section).first().expect("a command");
    let runs = read(".ci/run").lines().any(|line| line == format!("step {}", command.trim()));
    assert!(runs, ".ci/run has no `step {command}`");
}

/// The `text` code blocks in a file's module comment.
fn drawings(source: &str) -> Vec<String> {
    let head: String = source
        .lines()
        .take_while(|line| line.starts_with("//!"))
        .map(|line| format!("{}\n", line.trim_start_matches("//!")))
        .map(|line| line.strip_prefix(' ').map_or(line.clone(), str::to_owned))
        .collect();
    head.split("```text\n")
        .skip(1)
        .filter_map(|rest| rest.split_once("```"))
        .map(|(d, _)| d.to_owned())
        .collect()
}

/// Returns each diagram that the Markdown document has copied from a source file, as (path of that file, diagram text).
fn shown_drawings(document: &str) -> Vec<(String, String)> {
    let parts = document.split("<!-- drawing: ").skip(1);
    parts
        .map(|part| {
            let (file, rest) = part.split_once(" -->\n").expect("`<!-- drawing: FILE -->`");
            let rest = rest.trim_start().strip_prefix("```text\n").expect("a text block behind it");
            let (drawing, _) = rest.split_once("```").expect("the end of the block");
            (file.to_owned(), drawing.to_owned())
        })
        .collect()
}

/// Returns the document with its diagrams replaced by the current ones from the source files.
fn redrawn(document: &str, drawings_of: &dyn Fn(&str) -> Vec<String>) -> String {
    let mut shown: BTreeMap<String, usize> = BTreeMap::new();
    let mut out = document.to_owned();
    for (file, old) in shown_drawings(document) {
        let at = shown.entry(file.clone()).or_default();
        if let Some(new) = drawings_of(&file).get(*at) {
            let block = |drawing: &str| format!("<!-- drawing: {file} -->\n```text\n{drawing}```");
            out = out.replacen(&block(&old), &block(new), 1);
        }
        *at += 1;
    }
    out
}

#[derive(Debug, PartialEq)]
struct Constant {
    name: String,
    value: String,
    file: String,
}

/// Finds the table rows whose first three cells are a constant's name, value and file.
fn constants(document: &str) -> Vec<Constant> {
    let cell = |text: &str| text.trim().trim_matches('`').to_owned();
    let rows = document.lines().filter_map(|line| {
        let mut cells = line.trim().strip_prefix('|')?.split('|').map(cell);
        let (name, value, file) = (cells.next()?, cells.next()?, cells.next()?);
        let is_name =
            name.chars().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_');
        (is_name && !name.is_empty() && file.ends_with(".rs")).then_some(Constant {
            name,
            value,
            file,
        })
    });
    rows.collect()
}

#[derive(Clone, Debug, PartialEq)]
enum Value {
    Number(i128),
    Bytes(String),
}

fn parse_value(text: &str) -> Option<Value> {
    evaluate(text, &|_| None)
}

/// The value of `const NAME` in `file`.
fn value_of(name: &str, file: &str, read: &dyn Fn(&str) -> String) -> Option<Value> {
    let source = read(file);
    let start = source.find(&format!("const {name}:"))?;
    let (_, rest) = source[start..].split_once('=')?;
    let (expression, _) = rest.split_once(';')?;
    evaluate(expression, &|other| {
        let files = [file].into_iter().chain(LIMITS_FILES.iter().copied());
        files.filter(|_| other != name).find_map(|file| value_of(other, file, read))
    })
}

/// Evaluates a constant expression: integers, byte strings, `+ - * / <<`, parentheses, casts and other constants.
fn evaluate(text: &str, lookup: &dyn Fn(&str) -> Option<Value>) -> Option<Value> {
    let text = text.trim();
    if let Some(bytes) = text.trim_start_matches('*').strip_prefix("b\"") {
        return Some(Value::Bytes(bytes.strip_suffix('"')?.to_owned()));
    }
    let mut words = words(text);
    let value = sum(&mut words, lookup)?;
    words.is_empty().then_some(Value::Number(value))
}

/// Splits an expression into tokens, in reverse order so that `pop` yields the next one.
fn words(text: &str) -> Vec<String> {
    let mut out = Vec::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let is_part = |c: char| c.is_alphanumeric() || c == '_' || c == ':';
        let length = match first {
            c if is_part(c) => rest.find(|c| !is_part(c)).unwrap_or(rest.len()),
            '<' => rest.len().min(2),
            c => c.len_utf8(),
        };
        let (word, tail) = rest.split_at(length);
        if !word.trim().is_empty() {
            out.push(word.to_owned());
        }
        rest = tail;
    }
    out.reverse();
    out
}

/// Consumes tokens from the end of `words` and evaluates them as an expression of `+`, `-` and `<<` over products. The
/// three operators are handled together although `<<` has a lower precedence in Rust, because no checked constant mixes
/// them without parentheses.
fn sum(words: &mut Vec<String>, lookup: &dyn Fn(&str) -> Option<Value>) -> Option<i128> {
    let mut value = product(words, lookup)?;
    loop {
        match words.last().map(String::as_str) {
            Some("+") => {
                words.pop();
                value += product(words, lookup)?;
            }
            Some("-") => {
                words.pop();
                value -= product(words, lookup)?;
            }
            Some("<<") => {
                words.pop();
                value <<= sum(words, lookup)?;
            }
            _ => return Some(value),
        }
    }
}

fn product(words: &mut Vec<String>, lookup: &dyn Fn(&str) -> Option<Value>) -> Option<i128> {
    let mut value = atom(words, lookup)?;
    loop {
        match words.last().map(String::as_str) {
            Some("*") => {
                words.pop();
                value *= atom(words, lookup)?;
            }
            Some("/") => {
                words.pop();
                value = value.checked_div(atom(words, lookup)?)?;
            }
            Some("as") => {
                words.pop();
                words.pop();
            }
            _ => return Some(value),
        }
    }
}

fn atom(words: &mut Vec<String>, lookup: &dyn Fn(&str) -> Option<Value>) -> Option<i128> {
    let word = words.pop()?;
    if word == "(" {
        let value = sum(words, lookup)?;
        return (words.pop()? == ")").then_some(value);
    }
    if !word.starts_with(|c: char| c.is_ascii_digit()) {
        let name = word.rsplit("::").next()?;
        return match lookup(name)? {
            Value::Number(number) => Some(number),
            Value::Bytes(_) => None,
        };
    }
    let plain = word.replace('_', "");
    match plain.get(..2) {
        Some("0x") => i128::from_str_radix(&plain[2..], 16).ok(),
        Some("0b") => i128::from_str_radix(&plain[2..], 2).ok(),
        _ => plain.split(['u', 'i']).next()?.parse().ok(),
    }
}

/// Text and target of each Markdown link.
fn links(document: &str) -> Vec<(String, String)> {
    let mut out = Vec::new();
    let mut rest = document;
    while let Some((before, after)) = rest.split_once("](") {
        if let (Some(open), Some((target, _))) = (before.rfind('['), after.split_once(')')) {
            out.push((before[open + 1..].to_owned(), target.to_owned()));
        }
        rest = after;
    }
    out
}

/// Tests of this file's Markdown parsers and constant evaluator, on small inputs with known results.
mod helper_tests {
    use super::*;

    #[test]
    fn docs_checker_evaluates_rust_constant_expressions() {
        let lookup = |name: &str| (name == "PAGE").then_some(Value::Number(8192));
        for (text, value) in [
            ("4096", 4096),
            ("64 << 20", 64 << 20),
            ("(1 << 48) - 1", (1 << 48) - 1),
            ("2 * PAGE as u64", 16384),
            ("((PAGE - 32) / 2 * 8) as u32", 32640),
            ("0x5EC7", 0x5ec7),
            ("1_000u64", 1000),
            ("limits::PAGE / 4", 2048),
        ] {
            assert_eq!(evaluate(text, &lookup), Some(Value::Number(value)), "{text}");
        }
        assert_eq!(evaluate(" *b\"ab\" ", &lookup), Some(Value::Bytes("ab".to_owned())));
        for bad in ["", "OTHER", "1 +", "(1", "f(1)"] {
            assert_eq!(evaluate(bad, &lookup), None, "{bad}");
        }
    }

    #[test]
    fn docs_checker_detects_changed_or_missing_constants() {
        let files: BTreeMap<&str, &str> = BTreeMap::from([
            ("a.rs", "/// Doc.\npub const A: usize = 2 * B;\nconst C: [u8; 2] = *b\"xy\";"),
            ("wal/src/limits.rs", "pub(crate) const B: u64 = 1 << 4;"),
            ("src/store/limits.rs", ""),
        ]);
        let read = |file: &str| files.get(file).copied().unwrap_or("").to_owned();
        assert_eq!(value_of("A", "a.rs", &read), Some(Value::Number(32)));
        assert_eq!(value_of("C", "a.rs", &read), Some(Value::Bytes("xy".to_owned())));
        assert_eq!(value_of("B", "a.rs", &read), None);
        assert_ne!(parse_value("31"), value_of("A", "a.rs", &read));
    }

    #[test]
    fn tables_diagrams_and_links_are_parsed_from_markdown() {
        let document = "| `A_B` | `b\"x\"` | `a.rs` | why |\n| A | b | c |\n|---|---|---|\n\
            see [`t`](../a.rs) and [b](c.md#d)\n<!-- drawing: a.rs -->\n```text\n one\n  two\n```\n";
        let row = Constant { name: "A_B".into(), value: "b\"x\"".into(), file: "a.rs".into() };
        assert_eq!(constants(document), [row]);
        let link = |text: &str, target: &str| (text.to_owned(), target.to_owned());
        assert_eq!(links(document), [link("`t`", "../a.rs"), link("b", "c.md#d")]);
        let source = "//! Head.\n//!\n//! ```text\n//!  one\n//!   two\n//! ```\nfn f() {}\n";
        assert_eq!(shown_drawings(document), [("a.rs".to_owned(), drawings(source).remove(0))]);
        let changed = source.replace("two", "too");
        assert_ne!(shown_drawings(document)[0].1, drawings(&changed)[0]);
        let updated = redrawn(document, &|_| drawings(&changed));
        assert_eq!(updated, document.replace("two", "too"));
    }
}
