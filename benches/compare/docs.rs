//! `--docs`: runs the comparisons that the documentation shows, and rewrites their tables.
//!
//! The results go between two markers in `docs/BENCHMARKS.md`, and a selection goes into README.md. `--docs NAME`
//! measures one section again and keeps the others. A section also stays as it is if one of its shapes cannot run. With
//! `--quick` both pages stay unchanged, and the tables are written only to the report folder.

use std::fmt::Write;
use std::fs;
use std::path::Path;
use std::process::Command;

use crate::options::Options;
use crate::report::{Comparison, digits, show};
use crate::run;
use crate::shapes::{self, Metric, Shape};

const PAGE: (&str, &str) = ("docs/BENCHMARKS.md", "<!-- results -->\n");
const README: (&str, &str) = ("README.md", "<!-- results in short -->\n");
const END: &str = "<!-- end of results -->";

const THROUGHPUT_HEAD: &str = "requests per second";
const SPACE_HEAD: &str = "space in MiB";
const FLOOD_HEAD: &str = "99th percentile of a client beside a flood of";

const QUIET_HEAD: &str = "three members with 5 small writes a second";

const PRODUCTION_NOTE: &str = "Three members run on one machine, with mutual TLS for clients and peers. Each has a cloud disk of 125 MiB/s and \
    3,000 writes/s.\nThe load is that of API servers with 5,000 real pods and 200 nodes, 9 x 10. CPU and writes are those of all members.\n\n";

const FLOODS_NOTE: &str =
    "That client sends 200 reads and writes a second over one connection.\n\n";

const REALISTIC_NOTE: &str = "The cloud disk is limited to 125 MiB/s and 3,000 writes/s. Writes use 10 x 20. \
    [PERFORMANCE.md](PERFORMANCE.md#compare-with-large-values)\ndescribes these loads.\n\n";

/// The main result of a row, which decides the tables that show the row.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Maximum throughput. The table of costs shows the row too.
    Throughput,
    /// Latency, CPU and memory only.
    Costs,
    /// The size of the database.
    Space,
    /// The latency of a modest client beside a flood. The table of costs shows the row too.
    Flood,
    /// CPU and disk writes under a very light load.
    Quiet,
}

struct Row {
    shape: &'static str,
    label: &'static str,
    kind: Kind,
    is_in_readme: bool,
}

const fn row(shape: &'static str, label: &'static str) -> Row {
    Row { shape, label, kind: Kind::Throughput, is_in_readme: false }
}

const fn headline(shape: &'static str, label: &'static str) -> Row {
    Row { is_in_readme: true, ..row(shape, label) }
}

const fn at_rate(shape: &'static str, label: &'static str) -> Row {
    Row { kind: Kind::Costs, ..row(shape, label) }
}

const fn flood(shape: &'static str, label: &'static str) -> Row {
    Row { kind: Kind::Flood, ..headline(shape, label) }
}

struct Set {
    members: u8,
    tls: bool,
    rows: &'static [Row],
}

/// The shapes themselves choose three members and TLS.
const PRODUCTION: &[Set] = &[Set {
    members: 1,
    tls: false,
    rows: &[
        headline("production-full", "Kubernetes in production: three members, TLS, cloud disks"),
        row("production-1.38", "the same with the mix of Kubernetes 1.38"),
        at_rate("production-500", "the default mix at 500 requests/s"),
        Row { kind: Kind::Quiet, ..row("production-quiet", "") },
    ],
}];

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

const REALISTIC: &[Set] = &[Set {
    members: 1,
    tls: false,
    rows: &[
        headline("pods-cloud-disk", "updates of real pods, cloud disk"),
        headline("put-9k-cloud-disk", "writes of 9 KB that do not compress, cloud disk"),
        headline("pods-fast-disk", "updates of real pods, fast disk"),
        headline("put-9k-fast-disk", "writes of 9 KB that do not compress, fast disk"),
        headline("kubernetes-pods", "load of Kubernetes API servers with real pods, 10 x 5"),
        Row { kind: Kind::Costs, ..row("kubernetes-pods-2-threads", "the same with two threads") },
        Row {
            kind: Kind::Space,
            ..headline("space-history", "recorded writes of Kubernetes, with history")
        },
    ],
}];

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

const FLOODS: &[Set] = &[Set {
    members: 1,
    tls: false,
    rows: &[
        flood("flood-put", "writes, 100 x 100"),
        flood("flood-txn", "transactions of 128 puts, 20 x 50"),
        flood("flood-list", "lists of 900 keys of 1 KB, 50 x 100"),
        flood("flood-watch", "events of 1 KB for 5,000 watchers"),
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

/// The columns of the table of costs.
const COSTS: &[(Metric, &str)] = &[
    (Metric::P50, "median latency"),
    (Metric::P99, "99th percentile"),
    (Metric::Cpu, "CPU per request"),
    (Metric::Heap, "peak heap"),
];

/// The columns of the table of costs for the shapes with large values.
const REALISTIC_COSTS: &[(Metric, &str)] = &[
    (Metric::P99, "99th percentile"),
    (Metric::P999, "99.9th percentile"),
    (Metric::Cpu, "CPU per request"),
    (Metric::MainCpu, "of that in ringd's main thread"),
    (Metric::Written, "written per request"),
    (Metric::Heap, "peak heap"),
];

/// The same for the set-up of production.
const PRODUCTION_COSTS: &[(Metric, &str)] = &[
    (Metric::P50, "median latency"),
    (Metric::P99, "99th percentile"),
    (Metric::Cpu, "CPU per request"),
    (Metric::Written, "written per request"),
    (Metric::Heap, "peak heap of a member"),
];

/// The same for the shapes with a flood.
const FLOOD_COSTS: &[(Metric, &str)] = &[
    (Metric::Failed, "failed calls of that client"),
    (Metric::FloodThroughput, "flood per second"),
    (Metric::Heap, "peak heap"),
];

/// The sections, with their names and titles.
const COMPARED: [(&str, &str, &[Set]); 7] = [
    (shapes::PRODUCTION, "The set-up of production", PRODUCTION),
    ("requests", "Requests at full speed", SETS),
    (shapes::REALISTIC, "Real Kubernetes objects and large values", REALISTIC),
    ("rates", "Memory and latency at equal request rates", RATES),
    (shapes::FLOODS, "A modest client beside a flood", FLOODS),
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
    fs::create_dir_all(&options.out).map_err(|error| error.to_string())?;
    for (name, title, sets) in COMPARED.into_iter().filter(|(name, ..)| is_wanted(name)) {
        let options =
            Options { runtimes: name == "runtimes", threads: name == "threads", ..options.clone() };
        let skipped = sets.iter().flat_map(shapes_of).find_map(|shape| {
            run::reason_to_skip(&options, &shape).map(|reason| (shape.name, reason))
        });
        match skipped {
            Some((shape, reason)) => println!("{name} is skipped because of {shape}: {reason}"),
            None => sections.push((title, compare(&options, name, sets)?)),
        }
    }
    let (file, results) = (options.out.join("results.md"), merge("", &sections));
    write(&file, &results)?;
    write(&options.out.join("short.md"), &short(&results))?;
    if !options.quick {
        let results = replace(PAGE, |old| merge(old, &sections))?;
        replace(README, |_| short(&results))?;
    }
    println!("The results are in {}", file.display());
    Ok(())
}

fn shapes_of(set: &Set) -> Vec<Shape> {
    let is_wanted = |shape: &Shape| set.rows.iter().any(|row| row.shape == shape.name);
    shapes::all(set.tls).into_iter().filter(is_wanted).collect()
}

/// Selects the tables for README.md from the results of all sections. Rows that have no result yet are left out.
fn short(results: &str) -> String {
    let rows = COMPARED.iter().flat_map(|(.., sets)| *sets).flat_map(|set| set.rows);
    let mut out = String::new();
    for (kind, head) in
        [(Kind::Throughput, THROUGHPUT_HEAD), (Kind::Space, SPACE_HEAD), (Kind::Flood, FLOOD_HEAD)]
    {
        let rows = rows.clone().filter(|row| row.is_in_readme && row.kind == kind);
        // The table of costs repeats the labels, but it comes later in its section.
        let lines = rows.filter_map(|row| {
            let start = format!("| {} |", label(row));
            results.lines().find(|line| line.starts_with(&start))
        });
        let lines: String = lines.flat_map(|line| [line, "\n"]).collect();
        out.push_str(&table(&factor_head(head, "ringd", "etcd"), &lines));
    }
    out
}

/// The label of a row in its first table.
fn label(row: &Row) -> String {
    if row.kind == Kind::Space { format!("{}: in use", row.label) } else { row.label.to_owned() }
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

/// Compares the two servers. Returns the text of the section.
fn compare(options: &Options, name: &str, sets: &[Set]) -> Result<String, String> {
    let [first, second] = options.subjects().map(|subject| subject.name.replace('-', " "));
    let is_realistic = matches!(name, shapes::REALISTIC | shapes::PRODUCTION);
    let (columns, note) = match name {
        shapes::PRODUCTION => (PRODUCTION_COSTS, PRODUCTION_NOTE),
        shapes::REALISTIC => (REALISTIC_COSTS, REALISTIC_NOTE),
        shapes::FLOODS => (FLOOD_COSTS, FLOODS_NOTE),
        _ => (COSTS, ""),
    };
    let [mut throughput, mut floods, mut costs, mut space, mut quiet] =
        [const { String::new() }; 5];
    for set in sets {
        let folder = format!("{name}-{}{}", set.members, if set.tls { "-tls" } else { "" });
        let out = options.out.join(folder);
        let options = Options { members: set.members, tls: set.tls, out, ..options.clone() };
        let shapes = shapes_of(set);
        let done = run::compare(&options, &shapes)?;
        for row in set.rows {
            let Some(comparison) = done.iter().find(|of| of.shape.name == row.shape) else {
                continue;
            };
            if row.kind == Kind::Space {
                space.push_str(&factor_row(&label(row), comparison, Metric::DbSizeInUse));
                let label = format!("{}: database file", row.label);
                space.push_str(&factor_row(&label, comparison, Metric::DbSize));
                continue;
            }
            if row.kind == Kind::Quiet {
                quiet.push_str(&factor_row("millicores", comparison, Metric::Millicores));
                quiet.push_str(&factor_row("GB written a day", comparison, Metric::WrittenPerDay));
                continue;
            }
            if row.kind == Kind::Throughput {
                throughput.push_str(&factor_row(row.label, comparison, Metric::Throughput));
            }
            if row.kind == Kind::Flood {
                floods.push_str(&factor_row(row.label, comparison, Metric::P99));
            }
            costs.push_str(&cost_row(row.label, comparison, columns));
        }
    }
    let mut command = format!("cargo bench --bench compare -- --pairs {}", options.pairs);
    if let Some(seconds) = options.seconds {
        let _ = write!(command, " --seconds {seconds}");
    }
    if let Some(file) = options.writes.as_deref().and_then(Path::file_name).filter(|_| is_realistic)
    {
        let _ = write!(command, " --writes {}", file.display());
    }
    let heads: String = columns.iter().map(|(_, head)| format!(" {head} |")).collect();
    let etcd = output(&options.etcd.to_string_lossy(), &["--version"]).unwrap_or_default();
    Ok(format!(
        "{}{}. Medians of {} runs.\n\n{}{}{}{}{}{}",
        origin(&format!("{command} --docs {name}")),
        etcd.lines()
            .next()
            .filter(|_| second == "etcd")
            .unwrap_or_default()
            .replace("etcd Version:", ". etcd"),
        if options.quick { 1 } else { options.pairs },
        note,
        table(&factor_head(THROUGHPUT_HEAD, &first, &second), &throughput),
        table(&factor_head(FLOOD_HEAD, &first, &second), &floods),
        table(&format!("| {first} / {second} |{heads}"), &costs),
        table(&factor_head(SPACE_HEAD, &first, &second), &space),
        table(&factor_head(QUIET_HEAD, &first, &second), &quiet),
    ))
}

/// Joins a table's head and rows, and adds an empty line. Returns nothing if there are no rows.
fn table(head: &str, rows: &str) -> String {
    if rows.is_empty() {
        return String::new();
    }
    format!("{head}\n|{}\n{rows}\n", "---|".repeat(head.matches('|').count() - 1))
}

fn factor_head(what: &str, first: &str, second: &str) -> String {
    format!("| {what} | {first} | {second} | factor (lowest to highest) |")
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

fn factor_row(label: &str, comparison: &Comparison<'_>, metric: Metric) -> String {
    let of = |subject| show(metric, comparison.median(subject, metric));
    let mut ratios = comparison.ratios(metric);
    ratios.sort_by(f64::total_cmp);
    let [lowest, .., highest] = &ratios[..] else {
        let only = ratios.first().copied().unwrap_or(f64::NAN);
        return format!("| {label} | {} | {} | {}x |\n", of(0), of(1), digits(only));
    };
    format!(
        "| {label} | {} | {} | {}x ({} to {}) |\n",
        of(0),
        of(1),
        digits(comparison.ratio(metric)),
        digits(*lowest),
        digits(*highest)
    )
}

fn cost_row(label: &str, comparison: &Comparison<'_>, columns: &[(Metric, &str)]) -> String {
    let mut out = format!("| {label} |");
    for &(metric, _) in columns {
        let of = |subject| match (metric, comparison.median(subject, metric)) {
            (Metric::Heap, bytes) => format!("{} MiB", show(metric, bytes)),
            (Metric::Written, bytes) => format!("{} KB", show(metric, bytes)),
            (Metric::Failed | Metric::FloodThroughput, count) => show(metric, count),
            (_, us) if us < 1_000.0 => format!("{} us", digits(us)),
            (_, us) => format!("{} ms", digits(us / 1e3)),
        };
        // etcd's main thread has no special role.
        let subjects = if metric == Metric::MainCpu { 1 } else { comparison.runs.len() };
        let _ = write!(out, " {} |", (0..subjects).map(of).collect::<Vec<_>>().join(" / "));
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

/// Replaces the text between the markers of a page, and returns the new text.
fn replace((page, start): (&str, &str), new: impl Fn(&str) -> String) -> Result<String, String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(page);
    let old = fs::read_to_string(&path).map_err(|error| format!("{page}: {error}"))?;
    let marks = || format!("{page} lacks {} or {END}", start.trim());
    let (before, rest) = old.split_once(start).ok_or_else(marks)?;
    let (results, after) = rest.split_once(END).ok_or_else(marks)?;
    let results = new(results);
    write(&path, &format!("{before}{start}\n{}\n\n{END}{after}", results.trim()))?;
    Ok(results)
}

fn write(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(|error| format!("{}: {error}", path.display()))
}
