//! Compares two servers: `cargo bench --bench compare`, optionally with `-- --only put-10x20 --pairs 3`. With `--tls`,
//! all connections use mutual TLS.
//!
//! For each shape (workload), the servers run alternately (A B A B), so that other load on the machine affects both.
//! Each run starts with fresh data and default flags, and uses the same `ringd bench`. The result is the median ratio
//! over the pairs. Output goes to `target/compare/`: `index.md`, plots, and the JSON of each run.
//!
//! `--members 3` runs each server as a local three-member cluster, which has separate targets. `--runtimes` compares
//! ringd on io_uring with ringd on epoll, and `--threads` compares two threads with one.
//!
//! `--only realistic` selects the shapes with large values. Some of them need `--writes FILE`, and some need permission
//! to create a cgroup. A shape is skipped if it lacks what it needs.
//!
//! `--only production` runs three members with mutual TLS and a limited disk each. It needs that file and permission too.
//!
//! `--only floods` measures a modest client beside each of several floods.
//!
//! `--docs` rewrites the tables in the documentation. `--docs rates threads` measures only those two sections.
//!
//! A missed target is reported, but does not fail the run.

mod cloud_disk;
#[allow(dead_code)]
#[path = "../common/data.rs"]
mod data;
mod deployment;
mod device;
mod docs;
mod h2load;
mod options;
#[allow(dead_code)]
#[path = "../../tests/wire/ports.rs"]
mod ports;
mod process;
mod report;
mod run;
mod shapes;
mod tls;
mod writes;

use std::process::ExitCode;

use clap::Parser;
use options::Options;
use shapes::{FLOODS, PRODUCTION, REALISTIC};

fn main() -> ExitCode {
    // Cargo adds its own `--bench`.
    let args = std::env::args_os().filter(|arg| arg != "--bench");
    let options = Options::parse_from(args);
    if let Some(sections) = &options.docs {
        return finish(docs::update(&options, sections));
    }
    let all = match options.members {
        1 => shapes::all(options.tls),
        _ => shapes::of_clusters(options.tls),
    };
    let mut shapes: Vec<_> = all.into_iter().filter(|shape| options.wants(shape)).collect();
    if options.runtimes || options.threads {
        // The targets compare ringd with etcd.
        shapes.iter_mut().for_each(|shape| shape.targets.clear());
    }
    if shapes.is_empty() {
        let names: Vec<_> = shapes::all(options.tls).iter().map(|shape| shape.name).collect();
        let names = names.join(", ");
        eprintln!("compare: --only must be {PRODUCTION}, {REALISTIC}, {FLOODS}, or one of {names}");
        return ExitCode::from(2);
    }
    finish(run::compare(&options, &shapes).map(drop))
}

fn finish(result: Result<(), String>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(line) => {
            eprintln!("compare: {line}");
            ExitCode::FAILURE
        }
    }
}
