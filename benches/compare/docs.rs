//! `--docs`: runs the comparisons that the documentation shows, and rewrites their tables.
//!
//! The results go between two markers in `docs/BENCHMARKS.md`, and a selection goes into README.md. `--docs NAME`
//! measures one section again and keeps the others. With `--quick` both pages stay unchanged, and the tables are
//! written only to the report folder.

use std::fmt::Write;
use std::fs;
use std::path::Path;
use std::process::Command;

use crate::options::Options;
use crate::report::{Comparison, digits, show};
use crate::run;
use crate::shapes::{self, Metric};

const PAGE: (&str, &str) = ("docs/BENCHMARKS.md", "<!-- results -->\n");
const README: (&str, &str) = ("README.md", "<!-- results in short -->\n");
const END: &str = "<!-- end of results -->";

struct Row {
    shape: &'static str,
    label: &'static str,
    /// Whether the row measures maximum throughput, as opposed to behaviour at a fixed rate.
    is_throughput: bool,
    is_in_readme: bool,
}

const fn row(shape: &'static str, label: &'static str) -> Row {
    Row { shape, label, is_throughput: true, is_in_readme: false }
}

const fn headline(shape: &'static str, label: &'static str) -> Row {
    Row { is_in_readme: true, ..row(shape, label) }
}

const fn at_rate(shape: &'static str, label: &'static str) -> Row {
    Row { is_throughput: false, ..row(shape, label) }
}

struct Set {
    members: u8,
    tls: bool,
    rows: &'static [Row],
}

const SETS: &[Set] = &[
    Set {
        members: 1,
        tls: false,
        rows: &[
            headline("put-10x20", "writes of 256 B, 10 connections x 20 requests"),
            row("put-100x10", "writes of 256 B, 100 connections x 10 requests"),
            row("h2load-10x20", "writes of 256 B by `h2load`, 10 x 20"),
            row("h2load-100x10", "writes of 256 B by `h2load`, 100 x 10"),
            row("put-1x1", "writes of 256 B, one after the other"),
            row("get-10x20", "linearizable reads of 256 B, 10 x 20"),
            headline("kubernetes", "load of Kubernetes API servers, 10 x 20"),
            headline("list-100k", "lists of 100,000 keys of 1 KiB"),
            row("count-1m", "counts of 1,000,000 keys"),
        ],
    },
    Set {
        members: 1,
        tls: true,
        rows: &[
            row("put-10x20", "writes of 256 B over TLS, 10 x 20"),
            row("handshakes", "TLS handshakes with one read each"),
        ],
    },
    Set {
        members: 3,
        tls: false,
        rows: &[headline("put-10x20", "writes of 256 B to three members, 10 x 20")],
    },
];

const RATES: &[Set] = &[Set {
    members: 1,
    tls: false,
    rows: &[
        at_rate("put-rate-1000", "1,000 writes/s of 256 B"),
        at_rate("put-rate-10000", "10,000 writes/s of 256 B"),
        at_rate("get-rate-10000", "10,000 linearizable reads/s of 256 B"),
        at_rate("kubernetes-rate-2000", "2,000 requests/s of Kubernetes API servers"),
        at_rate("watch-1000", "events for 1,000 watchers, 1,000 writes/s"),
    ],
}];

const RUNTIMES: &[Set] = &[Set {
    members: 1,
    tls: false,
    rows: &[
        row("put-10x20", "writes, 10 x 20"),
        row("put-100x10", "writes, 100 x 10"),
        row("h2load-10x20", "writes by `h2load`, 10 x 20"),
    ],
}];

const THREADS: &[Set] = &[
    Set {
        members: 1,
        tls: true,
        rows: &[
            row("put-10x20", "writes over TLS, 10 x 20"),
            row("put-100x10", "writes over TLS, 100 x 10"),
        ],
    },
    Set {
        members: 1,
        tls: false,
        rows: &[
            row("put-1x1", "writes, one after the other"),
            row("kubernetes", "load of Kubernetes"),
            row("list-100k-x4", "four lists of 100,000 keys"),
        ],
    },
];

/// The sections, with their names and titles.
const COMPARED: [(&str, &str, &[Set]); 4] = [
    ("requests", "Requests at full speed", SETS),
    ("rates", "Memory and latency at equal request rates", RATES),
    ("runtimes", "io_uring beside epoll", RUNTIMES),
    ("threads", "Two threads beside one", THREADS),
];

/// Names of the sections, for the command line.
pub fn names() -> impl Iterator<Item = &'static str> {
    COMPARED.iter().map(|(name, ..)| *name)
}

/// Measures the named sections, or all sections if `wanted` is empty.
pub fn update(options: &Options, wanted: &[String]) -> Result<(), String> {
    let is_wanted = |name: &str| wanted.is_empty() || wanted.iter().any(|of| of == name);
    let mut sections = Vec::new();
    for (name, title, sets) in COMPARED.into_iter().filter(|(name, ..)| is_wanted(name)) {
        let options =
            Options { runtimes: name == "runtimes", threads: name == "threads", ..options.clone() };
        let (short, text) = compare(&options, name, sets)?;
        sections.push((title, text));
        if name != "requests" {
            continue;
        }
        write(&options.out.join("short.md"), &short)?;
        if !options.quick {
            replace(README, |_| short.clone())?;
        }
    }
    fs::create_dir_all(&options.out).map_err(|error| error.to_string())?;
    let file = options.out.join("results.md");
    write(&file, &merge("", &sections))?;
    if !options.quick {
        replace(PAGE, |old| merge(old, &sections))?;
    }
    println!("The results are in {}", file.display());
    Ok(())
}

/// Merges new sections into the results. Each replaces the section with the same title, or is appended.
fn merge(old: &str, new: &[(&str, String)]) -> String {
    let old = format!("\n{}", old.trim());
    let mut sections: Vec<(&str, &str)> =
        old.split("\n### ").skip(1).filter_map(|section| section.split_once('\n')).collect();
    for (title, text) in new {
        match sections.iter_mut().find(|(of, _)| of == title) {
            Some(section) => section.1 = text,
            None => sections.push((title, text)),
        }
    }
    let sections = sections.iter().map(|(title, text)| format!("### {title}\n\n{}\n", text.trim()));
    sections.collect::<Vec<_>>().join("\n")
}

/// Compares the two servers. Returns the table for README.md and the text of the section.
fn compare(options: &Options, name: &str, sets: &[Set]) -> Result<(String, String), String> {
    let [first, second] = options.subjects().map(|subject| subject.name.replace('-', " "));
    let mut throughput = format!(
        "| requests per second | {first} | {second} | factor (lowest to highest) |\n|---|---|---|---|\n"
    );
    let mut costs = format!(
        "| {first} / {second} | median latency | 99th percentile | CPU per request | peak heap |\n|---|---|---|---|---|\n"
    );
    let mut short = throughput.clone();
    for set in sets {
        let folder = format!("{name}-{}{}", set.members, if set.tls { "-tls" } else { "" });
        let out = options.out.join(folder);
        let options = Options { members: set.members, tls: set.tls, out, ..options.clone() };
        let wanted = |name: &str| set.rows.iter().any(|row| row.shape == name);
        let shapes: Vec<_> =
            shapes::all(set.tls).into_iter().filter(|shape| wanted(shape.name)).collect();
        let done = run::compare(&options, &shapes)?;
        for row in set.rows {
            let Some(comparison) = done.iter().find(|of| of.shape.name == row.shape) else {
                continue;
            };
            if row.is_throughput {
                let line = throughput_row(row.label, comparison);
                throughput.push_str(&line);
                short.push_str(if row.is_in_readme { &line } else { "" });
            }
            costs.push_str(&cost_row(row.label, comparison));
        }
    }
    let has_throughput = sets.iter().flat_map(|set| set.rows).any(|row| row.is_throughput);
    let throughput = if has_throughput { throughput + "\n" } else { String::new() };
    let etcd = output(&options.etcd.to_string_lossy(), &["--version"]).unwrap_or_default();
    let text = format!(
        "{}{}. Medians of {} runs.\n\n{throughput}{costs}",
        origin(&format!("cargo bench --bench compare -- --pairs {} --docs {name}", options.pairs)),
        etcd.lines()
            .next()
            .filter(|_| second == "etcd")
            .unwrap_or_default()
            .replace("etcd Version:", ". etcd"),
        if options.quick { 1 } else { options.pairs },
    );
    Ok((short, text))
}

/// Describes the command, commit and machine of a measurement.
fn origin(command: &str) -> String {
    let cpus = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpus.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let commit = output("git", &["describe", "--always", "--exclude=*"]);
    // Ignore Markdown files, which this program changes as it writes each section.
    let changed = output("git", &["status", "--porcelain", "--", ":!*.md"]).unwrap_or_default();
    format!(
        "`{command}`,\ncommit `{}`{}, {} cores of {}, Linux {}",
        commit.unwrap_or_else(|_| "unknown".to_owned()).trim(),
        if changed.is_empty() { "" } else { " with changes" },
        std::thread::available_parallelism().map_or(1, usize::from),
        model.map_or("an unknown processor", |(_, model)| model),
        kernel.trim().split('.').take(2).collect::<Vec<&str>>().join("."),
    )
}

fn throughput_row(label: &str, comparison: &Comparison<'_>) -> String {
    let rate = |subject| show(Metric::Throughput, comparison.median(subject, Metric::Throughput));
    let mut ratios = comparison.ratios(Metric::Throughput);
    ratios.sort_by(f64::total_cmp);
    let [lowest, .., highest] = &ratios[..] else {
        let only = ratios.first().copied().unwrap_or(f64::NAN);
        return format!("| {label} | {} | {} | {}x |\n", rate(0), rate(1), digits(only));
    };
    format!(
        "| {label} | {} | {} | {}x ({} to {}) |\n",
        rate(0),
        rate(1),
        digits(comparison.ratio(Metric::Throughput)),
        digits(*lowest),
        digits(*highest)
    )
}

fn cost_row(label: &str, comparison: &Comparison<'_>) -> String {
    let mut out = format!("| {label} |");
    for metric in [Metric::P50, Metric::P99, Metric::Cpu, Metric::Heap] {
        let of = |subject| match (metric, comparison.median(subject, metric)) {
            (Metric::Heap, bytes) => format!("{} MiB", show(metric, bytes)),
            (_, us) if us < 1_000.0 => format!("{} us", digits(us)),
            (_, us) => format!("{} ms", digits(us / 1e3)),
        };
        let _ = write!(out, " {} / {} |", of(0), of(1));
    }
    out.push('\n');
    out
}

fn output(program: &str, args: &[&str]) -> Result<String, String> {
    let failed = |why: String| format!("{program} {}: {why}", args.join(" "));
    let output = Command::new(program)
        .args(args)
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .map_err(|error| failed(error.to_string()))?;
    if !output.status.success() {
        return Err(failed(String::from_utf8_lossy(&output.stderr).into_owned()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Replaces the text between the markers of a page.
fn replace((page, start): (&str, &str), new: impl Fn(&str) -> String) -> Result<(), String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(page);
    let old = fs::read_to_string(&path).map_err(|error| format!("{page}: {error}"))?;
    let marks = || format!("{page} lacks {} or {END}", start.trim());
    let (before, rest) = old.split_once(start).ok_or_else(marks)?;
    let (results, after) = rest.split_once(END).ok_or_else(marks)?;
    write(&path, &format!("{before}{start}\n{}\n\n{END}{after}", new(results).trim()))
}

fn write(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(|error| format!("{}: {error}", path.display()))
}
