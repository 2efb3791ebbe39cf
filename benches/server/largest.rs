//! Holds the largest published load of Kubernetes on one member for an hour, and plots each minute.
//!
//! The store has 10 million objects with 32 GB of values. It takes 13,000 updates of node leases and 5,000 of pods a second, with
//! watchers, lists, a compaction every five minutes, and the continuous backup.
//!
//! `RINGD_WRITES` must name a file of recorded writes. `RINGD_LARGEST_PERCENT` reduces the data but not the load, and
//! `RINGD_LARGEST_MINUTES` changes the duration.

use std::error::Error;
use std::time::Instant;

use plotters::prelude::*;
use ringd::bench::Report;
use tempfile::TempDir;

use crate::heap;
use crate::idle::cpu_seconds;
use crate::load::{Load, status};
use crate::server::{Kind, Server};

/// With recorded pods of 8.5 KB, these are 28 GB.
const PODS: u64 = 3_300_000;
/// Each node renews its lease every ten seconds.
const NODES: u64 = 130_000;
/// Objects of other resources, which nobody changes.
const OTHERS: u64 = 10_000_000 - PODS - NODES;
const OTHER_BYTES: u64 = 600;
/// Requests per second. A list is a page of 500 pods.
const RATES: [(&str, u64); 4] =
    [("lease-update", 13_000), ("pod-update", 5_000), ("get", 500), ("list", 2)];
const PLOT: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/largest.svg");

/// The panels of the plot, each with the columns that it shows.
const PANELS: [&[&str]; 4] = [
    &["p99 of writes, ms", "p99 of watch delay, ms"],
    &["requests per second", "errors"],
    &["heap, MiB", "CPU, millicores"],
    &["file, GB", "in use, GB"],
];
/// The figures of one minute, in the order of [`PANELS`].
type Minute = [f64; 8];

pub fn measure() {
    let writes = std::env::var("RINGD_WRITES").expect("RINGD_WRITES names a file of writes");
    let number = |name| std::env::var(name).ok().and_then(|number| number.parse::<u64>().ok());
    let percent = number("RINGD_LARGEST_PERCENT").unwrap_or(100);
    let minutes = number("RINGD_LARGEST_MINUTES").unwrap_or(60);
    let [pods, others] = [PODS, OTHERS].map(|count| count * percent / 100);
    let archive = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let backup = format!("--ringd-backup-url=file://{}", archive.path().display());
    let flags = ["--quota-backend-bytes=137438953472", "--auto-compaction-retention=5m", &backup];
    let server = Server::start(Kind::Ringd, &flags);
    let start = |words: String| Load::start(&format!("{words} --endpoints={}", server.endpoint()));

    let keys = "--prefix=bench/registry/others/ --key-size=50";
    start(format!("put {keys} --prefill={others} --value-size={OTHER_BYTES} --total=1")).wait();
    let shares = RATES.map(|(name, rate)| format!("{name}={rate}")).join(",");
    let rate: u64 = RATES.iter().map(|(_, rate)| rate).sum();
    // The additional second lets the last minute end within the run.
    let mut load = start(format!(
        "kubernetes --mix=1.38 --values={writes} --keys={pods} --nodes={NODES} --shares={shares} \
         --rate={rate} -c 10 -s 200 --warmup=1m --every=1m --duration={minutes}m1s"
    ));

    println!("largest: {pods} pods, {NODES} nodes and {others} other objects");
    let columns = PANELS.concat();
    println!("| minute | {} |\n|---|{}", columns.join(" | "), "---|".repeat(columns.len()));
    let (mut done, mut before) = (Vec::new(), None);
    for report in load.reports().take(minutes as usize) {
        let now = (Instant::now(), cpu_seconds(server.pid()));
        // The first minute has no reading at its beginning.
        let cores = before.replace(now).map_or(f64::NAN, |(at, cpu): (Instant, f64)| {
            (now.1 - cpu) / at.elapsed().as_secs_f64()
        });
        let minute = figures(&server, &report, cores);
        done.push(minute);
        println!("| {} | {} |", done.len(), minute.map(|it| format!("{it:.1}")).join(" | "));
        report.errors.iter().for_each(|error| eprintln!("{error:?}"));
        plot(&done).expect("a plot");
    }
    assert_eq!(done.len() as u64, minutes, "the load generator has ended early");
    println!("The plot is {PLOT}");
}

fn figures(server: &Server, report: &Report, cores: f64) -> Minute {
    let p99_ms = |name| report.operation(name).map_or(f64::NAN, |it| it.latency.p99 / 1e3);
    let status = status(server);
    [
        p99_ms("lease update").max(p99_ms("pod update")),
        p99_ms("delivery"),
        report.requests as f64 / 60.0,
        report.failed as f64,
        heap::mib(server.pid()) as f64,
        cores * 1e3,
        status.db_size as f64 / 1e9,
        status.db_size_in_use as f64 / 1e9,
    ]
}

fn plot(minutes: &[Minute]) -> Result<(), Box<dyn Error>> {
    let page = SVGBackend::new(PLOT, (900, 900)).into_drawing_area();
    page.fill(&WHITE)?;
    let mut first_column = 0;
    for (area, names) in page.split_evenly((PANELS.len(), 1)).iter().zip(PANELS) {
        let columns = first_column..first_column + names.len();
        first_column = columns.end;
        let highest = minutes.iter().flat_map(|it| &it[columns.clone()]).fold(1.0, |a, b| b.max(a));
        let mut chart = ChartBuilder::on(area)
            .margin(12)
            .x_label_area_size(32)
            .y_label_area_size(64)
            .build_cartesian_2d(0..minutes.len(), 0.0..highest * 1.1)?;
        chart.configure_mesh().light_line_style(WHITE).x_desc("minute").draw()?;
        for ((column, name), colour) in columns.zip(names).zip([BLUE, RED]) {
            let points = (1..).zip(minutes.iter().map(|it| it[column])).filter(|it| !it.1.is_nan());
            chart
                .draw_series(LineSeries::new(points, colour))?
                .label(*name)
                .legend(move |(x, y)| PathElement::new([(x, y), (x + 18, y)], colour));
        }
        let mut legend = chart.configure_series_labels();
        legend.position(SeriesLabelPosition::UpperLeft).background_style(WHITE).draw()?;
    }
    Ok(page.present()?)
}
