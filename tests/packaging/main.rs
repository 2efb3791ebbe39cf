//! Quick checks of the packages that users install. The scripts in this folder do the slower checks.

mod chart;
#[allow(dead_code)]
#[path = "../wire/ports.rs"]
mod ports;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use flate2::read::GzDecoder;
use serde_json::Value;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// Runs the cargo that is running this test, and returns its standard output.
fn cargo(args: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO"));
    let output = command.args(args).current_dir(ROOT).output().expect("cargo runs");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "cargo {}:\n{errors}", args.join(" "));
    String::from_utf8(output.stdout).expect("text")
}

/// `cargo install --git URL` searches all packages of the repository for binaries, and makes the user choose if several
/// packages have one.
#[test]
fn only_one_package_has_binaries() {
    let metadata = cargo(&["metadata", "--no-deps", "--offline", "--format-version=1"]);
    let metadata: Value = serde_json::from_str(&metadata).expect("JSON");
    let has_program = |package: &&Value| {
        let targets = package["targets"].as_array().expect("targets");
        targets.iter().any(|target| target["kind"][0] == "bin")
    };
    let packages = metadata["packages"].as_array().expect("packages");
    assert!(packages.len() > 1);
    let named: Vec<&Value> = packages.iter().filter(has_program).map(|one| &one["name"]).collect();
    assert_eq!(named, ["ringd"]);
}

/// Lists the files in a `.crate` archive.
fn files(package: &Path) -> Vec<PathBuf> {
    let file = File::open(package).unwrap_or_else(|error| panic!("{}: {error}", package.display()));
    let mut archive = tar::Archive::new(GzDecoder::new(file));
    let entries = archive.entries().expect("an archive");
    entries.map(|entry| entry.expect("an entry").path().expect("a path").into_owned()).collect()
}

/// Uses `--no-verify` to skip building the packages, which a plain `cargo package` would do.
#[test]
fn cargo_package_includes_the_files_needed_to_build() {
    let target = tempfile::TempDir::new().expect("a temporary directory");
    let dir = target.path().to_str().expect("a path in UTF-8");
    cargo(&["package", "--no-verify", "--allow-dirty", "--offline", "--target-dir", dir]);
    let version = env!("CARGO_PKG_VERSION");
    let ringd = files(&target.path().join(format!("package/ringd-{version}.crate")));
    for name in
        ["Cargo.lock", "LICENSE", "README.md", "build.rs", "src/proto/etcdserverpb/kv.proto"]
    {
        assert!(ringd.contains(&Path::new(&format!("ringd-{version}")).join(name)), "{name}");
    }
    let made = std::fs::read_dir(target.path().join("package")).expect("a folder");
    let names: Vec<_> = made.map(|entry| entry.expect("an entry").file_name()).collect();
    assert!(names.iter().any(|name| name.to_string_lossy().starts_with("ringd-wal-")), "{names:?}");
}

#[test]
fn documented_image_tags_contain_the_etcd_and_ringd_versions() {
    let tag = format!("{}-ringd.{}", ringd::version::VERSION, env!("CARGO_PKG_VERSION"));
    for name in ["KUBEADM.md", "INSTALL.md"] {
        let text = std::fs::read_to_string(Path::new(ROOT).join("docs").join(name)).expect(name);
        let tags = text.matches("-ringd.0").count();
        assert!(
            tags > 0 && text.matches(&tag).count() == tags,
            "{name} has a tag other than {tag}"
        );
    }
}

#[test]
fn kubeadm_manifests_use_the_image_of_the_current_version() {
    let image = format!("image: ringd:{}", env!("CARGO_PKG_VERSION"));
    for name in ["kubeadm-etcd.yaml", "kubeadm-patches/etcd.yaml"] {
        let text =
            std::fs::read_to_string(Path::new(ROOT).join("docs/deploy").join(name)).expect(name);
        let images: Vec<&str> =
            text.lines().map(str::trim).filter(|line| line.starts_with("image:")).collect();
        assert_eq!(images, [&image], "{name}");
    }
}
