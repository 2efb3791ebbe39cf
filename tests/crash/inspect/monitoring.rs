//! The dashboard and the alert rules in `docs/deploy/`.

use std::collections::BTreeSet;
use std::path::Path;

use super::*;
use crate::server::{skip, tool};

fn deployed(name: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/deploy").join(name))
        .expect(name)
}

fn metric_names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|it: char| !it.is_ascii_alphanumeric() && it != '_');
    words
        .filter(|word| {
            ["ringd_", "etcd_", "grpc_server_", "process_"].iter().any(|it| word.starts_with(it))
        })
        .collect()
}

#[test]
fn dashboard_and_alerts_use_only_metrics_that_exist() {
    let dir = tempfile::TempDir::new().unwrap();
    let mut cluster = Cluster::stopped_secure(
        3,
        &["--peer-auto-tls", &format!("--ringd-backup-url=file://{}", dir.path().display())],
    );
    (0..3).for_each(|at| cluster.launch(at));
    (0..3).for_each(|at| cluster.wait_ready(at));
    let texts = deployed("dashboard.json") + &deployed("alerts.yaml");
    let mut missing = metric_names(&texts);
    eventually("all metrics are there", || {
        let exported: String = (0..3).map(|at| cluster.metrics(at)).collect();
        missing.retain(|name| !metric_names(&exported).contains(name));
        println!("missing: {missing:?}");
        missing.is_empty().then_some(())
    });
}

#[test]
fn alerts_fire_and_the_queries_of_the_dashboard_parse() {
    let Some(promtool) = tool("promtool") else { return skip("alerts_fire", "no promtool") };
    let (dir, dashboard) = (tempfile::TempDir::new().unwrap(), deployed("dashboard.json"));
    let dashboard: Value =
        serde_json::from_str(&dashboard.replace("$__rate_interval", "1m")).unwrap();
    let targets = dashboard["panels"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|it| it["targets"].as_array())
        .flatten();
    let rules = Vec::from_iter(
        targets.map(|it| serde_json::json!({ "record": "query", "expr": it["expr"] })),
    );
    assert!(rules.len() > 20);
    let queries = dir.path().join("queries.json");
    std::fs::write(
        &queries,
        serde_json::json!({ "groups": [{ "name": "queries", "rules": rules }] }).to_string(),
    )
    .unwrap();
    let test = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/crash/inspect/alerts-test.yaml");
    for (args, file) in
        [(&["check", "rules", "--lint=none"][..], queries), (&["test", "rules"], test)]
    {
        let output = Command::new(&promtool).args(args).arg(file).output().unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
        );
    }
}
