//! Checks what the Helm chart renders, and the Compose file. The script `helm` in this folder installs both.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output};
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::ROOT;
use crate::ports::free_ports;

const CHART: &str = "packaging/helm/ringd";
const ALL_VALUES: &str = "--values=tests/packaging/all-values.yaml";
const IMPORT: &str = "--set=import.endpoint=http://etcd:2379";
const DOMAIN: &str = "ringd-headless.shop.svc.cluster.local";

#[test]
fn chart_and_compose_file_have_the_current_version() {
    let version = env!("CARGO_PKG_VERSION");
    let chart = read_yaml(&format!("{CHART}/Chart.yaml"));
    assert_eq!([&chart["version"], &chart["appVersion"]], [version; 2]);
    let compose = read_yaml("packaging/compose.yaml");
    assert_eq!(compose["x-member"]["image"], format!("ringd:{version}"));
}

#[test]
fn chart_passes_helm_lint() {
    let Some(helm) = Helm::find() else { return };
    for values in [&[][..], &[ALL_VALUES], &[ALL_VALUES, IMPORT]] {
        succeeded(helm.run(&["lint", "--strict", CHART], values));
    }
}

#[test]
fn chart_refuses_wrong_values() {
    let Some(helm) = Helm::find() else { return };
    for (values, reason) in [
        ("replicas=2", "replicas"),
        ("replicaCount=3", "replicaCount"),
        ("tls.peer.secret=a,tls.peer.issuerRef.name=b", "either secret or issuerRef"),
        ("tls.client.requireCertificates=true", "needs tls.client.secret"),
        ("backup.restore=latest", "needs backup.url"),
        ("backup.url=x,backup.restoreToRevision=5", "needs backup.restore"),
        ("backup.url=x,backup.recipients={a},backup.verify.schedule=@daily", "identitySecret"),
        ("prometheusRule.enabled=true", "needs serviceMonitor.enabled"),
        ("import.endpoint=http://etcd:2379", "before the installation"),
    ] {
        let output = helm.run(&["template", CHART, "--is-upgrade", "--set"], &[values]);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && errors.contains(reason), "{values}: {errors}");
    }
}

#[test]
fn pods_meet_the_restricted_profile() {
    let Some(helm) = Helm::find() else { return };
    for values in [&[][..], &[ALL_VALUES], &[ALL_VALUES, IMPORT]] {
        let objects = helm.render(values);
        let pods: Vec<_> = objects.values().map(pod).filter(|it| !it.is_null()).collect();
        assert_eq!(pods.len(), 2, "{values:?}");
        for pod in pods {
            assert_eq!(pod["securityContext"]["runAsNonRoot"], true);
            assert_eq!(pod["securityContext"]["seccompProfile"]["type"], "RuntimeDefault");
            for host in ["hostNetwork", "hostPID", "hostIPC"] {
                assert!(pod[host].is_null(), "{host}");
            }
            let allowed = ["secret", "emptyDir", "persistentVolumeClaim"];
            for volume in items(&pod["volumes"]) {
                assert!(allowed.iter().any(|kind| volume[kind].is_object()), "{volume}");
            }
            for container in items(&pod["initContainers"]).chain(items(&pod["containers"])) {
                assert_eq!(container["securityContext"]["allowPrivilegeEscalation"], false);
                assert_eq!(container["securityContext"]["capabilities"], json!({"drop": ["ALL"]}));
            }
        }
    }
}

#[test]
fn resize_and_restore_leave_the_pod_template_unchanged() {
    let Some(helm) = Helm::find() else { return };
    let before = helm.render(&[ALL_VALUES]);
    let after = helm.render(&[ALL_VALUES, "--set=replicas=5,backup.restore="]);
    let template = |objects: &Objects| objects["StatefulSet/ringd"]["spec"]["template"].clone();
    assert_eq!(template(&before), template(&after));
    let command = &pod(&after["Job/ringd-resize"])["containers"][0]["command"];
    assert_eq!(command[2], "ringd-0,ringd-1,ringd-2,ringd-3,ringd-4");
}

#[test]
fn moment_and_scheduled_verification_leave_the_pod_template_unchanged() {
    let Some(helm) = Helm::find() else { return };
    // A large number from a file would be printed with an exponent.
    let objects = helm.render(&[
        ALL_VALUES,
        "--set-json=backup.restoreToRevision=1000000005",
        "--set=backup.restore=latest,backup.verify.schedule=@daily,backup.verify.identitySecret=k",
    ]);
    assert_eq!(objects["StatefulSet/ringd"], helm.render(&[ALL_VALUES])["StatefulSet/ringd"]);
    let plain = "--set=backup.url=x,backup.recipients=null,backup.verify.schedule=@daily";
    assert!(helm.render(&[plain]).contains_key("CronJob/ringd-verify"));
    assert_eq!(
        objects["ConfigMap/ringd-cluster"]["data"]["ETCD_RINGD_RESTORE_TO_REVISION"],
        "1000000005"
    );
    let job = pod(&objects["CronJob/ringd-verify"]["spec"]["jobTemplate"]);
    assert_eq!(job["securityContext"], pod(&objects["StatefulSet/ringd"])["securityContext"]);
    assert_eq!(job["containers"][0]["command"][4], "--max-age=10m");
    assert_eq!(job["containers"][0]["envFrom"][0]["secretRef"]["name"], "s3");
}

#[test]
fn services_and_budget_select_members_but_not_the_job() {
    let Some(helm) = Helm::find() else { return };
    let objects = helm.render(&[]);
    let selects = |selector: &Value, owner: &str| {
        let labels = &objects[owner]["spec"]["template"]["metadata"]["labels"];
        selector.as_object().expect("labels").iter().all(|(name, value)| &labels[name] == value)
    };
    for selector in [
        &objects["Service/ringd"]["spec"]["selector"],
        &objects["Service/ringd-headless"]["spec"]["selector"],
        &objects["PodDisruptionBudget/ringd"]["spec"]["selector"]["matchLabels"],
    ] {
        assert!(selects(selector, "StatefulSet/ringd") && !selects(selector, "Job/ringd-resize"));
    }
    // The job needs the peer port, which no other rule may open.
    let rules = items(&objects["NetworkPolicy/ringd"]["spec"]["ingress"]);
    let peer: Vec<_> =
        rules.filter(|it| items(&it["ports"]).any(|it| it["port"] == 2380)).collect();
    let [rule] = peer[..] else { panic!("{peer:?}") };
    let selector = &rule["from"][0]["podSelector"]["matchLabels"];
    assert!(selects(selector, "StatefulSet/ringd") && selects(selector, "Job/ringd-resize"));
}

#[test]
fn alerts_fire_when_they_should() {
    let (Some(helm), Some(promtool)) = (Helm::find(), tool("promtool")) else { return };
    let dir = TempDir::new().unwrap();
    let objects = helm.render(&[ALL_VALUES, "--set=replicas=3"]);
    let rules = objects["PrometheusRule/ringd"]["spec"].to_string();
    fs::write(dir.path().join("rules.yaml"), rules).unwrap();
    let test = Path::new(ROOT).join("tests/packaging/alerts-test.yaml");
    fs::copy(test, dir.path().join("test.yaml")).unwrap();
    for args in [["check", "rules", "rules.yaml"], ["test", "rules", "test.yaml"]] {
        succeeded(Command::new(&promtool).args(args).current_dir(&dir).output().unwrap());
    }
}

#[test]
fn rendered_member_becomes_ready_and_accepts_the_resize_job() {
    let Some(helm) = Helm::find() else { return };
    for values in ["--set=replicas=1", ALL_VALUES] {
        let objects = helm.render(&[values]);
        let mut machine = Machine::new();
        let mut member = machine.container(&objects["StatefulSet/ringd"]);
        let settings = objects["ConfigMap/ringd-cluster"]["data"].as_object().unwrap();
        member.envs(settings.iter().map(|(name, value)| (name, machine.localize(value))));
        machine.start(member);
        succeeded(machine.container(&objects["Job/ringd-resize"]).output().unwrap());

        let Some(rules) = objects.get("PrometheusRule/ringd") else { continue };
        let metrics = get(machine.metrics, "/metrics").unwrap();
        for rule in items(&rules["spec"]["groups"][0]["rules"]) {
            let words = text(&rule["expr"]).split(|c: char| !c.is_alphanumeric() && c != '_');
            for name in words.filter(|it| it.starts_with("etcd_") || it.starts_with("ringd_")) {
                assert!(metrics.contains(&format!("# TYPE {name} ")), "no metric {name}");
            }
        }
    }
}

#[test]
fn compose_member_becomes_ready() {
    let mut machine = Machine::new();
    let mut member = Command::new(env!("CARGO_BIN_EXE_ringd"));
    let compose = read_yaml("packaging/compose.yaml");
    let settings = compose["x-member"]["environment"].as_object().unwrap();
    member.env_clear().envs(settings.iter().map(|(name, value)| (name, machine.localize(value))));
    member.env("ETCD_RINGD_CLUSTER_SIZE", "1");
    for (name, url) in [
        ("ETCD_RINGD_PEERS", machine.peer),
        ("ETCD_LISTEN_PEER_URLS", machine.peer),
        ("ETCD_INITIAL_ADVERTISE_PEER_URLS", machine.peer),
        ("ETCD_LISTEN_CLIENT_URLS", machine.client),
        ("ETCD_ADVERTISE_CLIENT_URLS", machine.client),
        ("ETCD_LISTEN_METRICS_URLS", machine.metrics),
    ] {
        member.env(name, format!("http://{url}"));
    }
    machine.start(member);
}

/// Rendered objects by `KIND/NAME`.
type Objects = BTreeMap<String, Value>;

struct Helm(PathBuf);

impl Helm {
    fn find() -> Option<Helm> {
        tool("helm").map(Helm)
    }

    /// Without an environment, it knows no cluster.
    fn run(&self, args: &[&str], values: &[&str]) -> Output {
        let mut helm = Command::new(&self.0);
        helm.env_clear().current_dir(ROOT).args(args).args(values).output().expect("helm runs")
    }

    fn render(&self, values: &[&str]) -> Objects {
        let yaml = succeeded(self.run(&["template", "ringd", CHART, "--namespace=shop"], values));
        let documents = serde_norway::Deserializer::from_str(&yaml);
        let objects = documents.map(|it| Value::deserialize(it).expect("YAML"));
        let key = |it: &Value| format!("{}/{}", text(&it["kind"]), text(&it["metadata"]["name"]));
        objects.filter(|it| !it.is_null()).map(|it| (key(&it), it)).collect()
    }
}

/// Stands in for a pod: a folder for its volumes, and loopback for its names and ports.
struct Machine {
    root: TempDir,
    client: SocketAddr,
    peer: SocketAddr,
    metrics: SocketAddr,
    member: Option<Child>,
}

impl Machine {
    fn new() -> Machine {
        let root = TempDir::new().unwrap();
        let write = |name: &str, content: &str| {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        };
        let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        for side in ["client", "peer"] {
            write(&format!("etc/ringd/{side}/ca.crt"), &identity.cert.pem());
            write(&format!("etc/ringd/{side}/tls.crt"), &identity.cert.pem());
            write(&format!("etc/ringd/{side}/tls.key"), &identity.signing_key.serialize_pem());
        }
        for name in ["etc/ringd/peer/join-secret", "run/secrets/join-secret"] {
            write(name, "sixteen bytes or more");
        }
        write("etc/ringd/root/password", "sesame");
        fs::create_dir_all(root.path().join("var/lib/ringd")).unwrap();
        let ([client, peer], [metrics, _]) = (free_ports(), free_ports());
        Machine { root, client, peer, metrics, member: None }
    }

    fn localize(&self, value: &Value) -> String {
        let mut value = text(value).replace(&format!("$(POD_NAME).{DOMAIN}"), "localhost");
        for (port, address) in [(2379, self.client), (2380, self.peer), (2381, self.metrics)] {
            value = value.replace(&format!(":{port}"), &format!(":{}", address.port()));
        }
        for folder in ["/etc/ringd/", "/run/secrets/", "/var/lib/ringd/"] {
            value = value.replace(folder, &format!("{}{folder}", self.root.path().display()));
        }
        let value = value.replace("$(POD_NAME)", "ringd-0").replace(DOMAIN, "localhost");
        value.replace("0.0.0.0", "127.0.0.1")
    }

    /// The command of the first container of a StatefulSet or Job.
    fn container(&self, owner: &Value) -> Command {
        let container = &pod(owner)["containers"][0];
        assert_eq!(container["command"][0], "ringd");
        let args = items(&container["command"]).skip(1).chain(items(&container["args"]));
        let mut command = Command::new(env!("CARGO_BIN_EXE_ringd"));
        command.env_clear().args(args.map(|it| self.localize(it)));
        for variable in items(&container["env"]).filter(|it| it["value"].is_string()) {
            command.env(text(&variable["name"]), self.localize(&variable["value"]));
        }
        command.env("ETCD_RINGD_PEERS", format!("localhost:{}", self.peer.port()));
        command
    }

    /// Starts a member, and waits until it is ready.
    fn start(&mut self, mut command: Command) {
        let path = self.root.path().join("log");
        let log = || fs::read_to_string(&path).unwrap();
        command.stderr(File::create(&path).unwrap());
        let member = self.member.insert(command.spawn().expect("ringd runs"));
        let deadline = Instant::now() + Duration::from_secs(60);
        while !get(self.metrics, "/readyz").is_ok_and(|it| it.contains(" 200 OK")) {
            let is_running = member.try_wait().unwrap().is_none();
            assert!(is_running && Instant::now() < deadline, "not ready:\n{}", log());
            std::thread::sleep(Duration::from_millis(50));
        }
        assert!(!log().contains("unrecognized environment variable"), "{}", log());
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if let Some(member) = &mut self.member {
            let _ = member.kill();
            let _ = member.wait();
        }
    }
}

fn get(address: SocketAddr, path: &str) -> std::io::Result<String> {
    let (mut tcp, mut response) = (TcpStream::connect(address)?, String::new());
    tcp.set_read_timeout(Some(Duration::from_secs(10)))?;
    write!(tcp, "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n")?;
    tcp.read_to_string(&mut response).map(|_| response)
}

/// Returns `None`, and reports the test as skipped, if the program is missing.
fn tool(name: &str) -> Option<PathBuf> {
    let path = Path::new(ROOT).join("tests/tools/bin").join(name);
    if !path.is_file() {
        let why = format!("no {name} (tests/tools/install-conda and install-debian get the tools)");
        assert!(std::env::var_os("RINGD_TESTS_NEED_TOOLS").is_none(), "{why}");
        eprintln!("skipped a test of the chart: {why}");
    }
    path.is_file().then_some(path)
}

fn succeeded(output: Output) -> String {
    let printed = String::from_utf8(output.stdout).expect("text");
    assert!(output.status.success(), "{printed}{}", String::from_utf8_lossy(&output.stderr));
    printed
}

fn read_yaml(file: &str) -> Value {
    serde_norway::from_reader(File::open(Path::new(ROOT).join(file)).expect(file)).expect(file)
}

fn pod(owner: &Value) -> &Value {
    &owner["spec"]["template"]["spec"]
}

/// The items of a list that may be missing.
fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is no text"))
}
