//! Extracts etcd's flags and environment variables from a file, and reports how ringd would treat them.
//!
//! The file is a pod manifest, a systemd unit (or the output of `systemctl cat`), a file of `ETCD_*` variables, or
//! etcd's configuration file.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_norway::Value;

use super::data;
use super::report::Report;
use crate::config::{Command, Config};
use crate::shell::commands::adopt;
use crate::shell::startup::config_file::read_config;

/// The value assumed for a variable in etcd's Kubernetes manifest or systemd unit if the real value is known only at
/// run time, such as the pod's IP. It is an IP address because most such variables are the host in a URL.
const UNKNOWN: &str = "127.0.0.1";

const NOT_UNDERSTOOD: &str = "no settings of etcd were found; give a pod manifest, a systemd unit, a file of ETCD_* \
    variables, or etcd's configuration file";

/// The arguments and environment that etcd is started with.
#[derive(Debug, Default, PartialEq)]
struct Start {
    args: Vec<String>,
    env: BTreeMap<String, String>,
}

pub fn examine(path: &Path, report: &mut Report) {
    let config = match configuration(path) {
        Ok(config) => config,
        Err(line) => return report.blocks(&line),
    };
    config.warnings.iter().for_each(|warning| report.differs(warning));
    if config.force_new_cluster {
        report.blocks(
            "--force-new-cluster would remove all other members at the next start; remove the flag",
        );
    }
    let Config { data_dir, wal_dir, .. } = &config;
    let is_hidden = |error: io::Error| error.kind() == io::ErrorKind::PermissionDenied;
    // Without permission, `has_etcd_data` is false, which would wrongly suggest that there is nothing to check.
    if data_dir.join("member/snap/db").metadata().is_err_and(is_hidden) {
        report.blocks(&format!("{} cannot be read; run this as root", data_dir.display()));
    } else if !adopt::has_etcd_data(data_dir) {
        report.note(&format!("{} holds no data of etcd on this machine", data_dir.display()));
    } else if adopt::is_in_use(data_dir) {
        report.note(&format!("{} is in use, so only its size is examined", data_dir.display()));
        data::space(data_dir, report);
    } else {
        data::directory(data_dir, wal_dir.as_deref(), report);
    }
}

fn configuration(path: &Path) -> Result<Config, String> {
    let text = read_config(path)?;
    let of_file =
        |path: &Path, text: &str| Config::from_file(path, text).map_err(|error| error.to_string());
    let is_assignment = |line: &str| {
        ["ExecStart=", "ETCD_", "export ETCD_"].iter().any(|it| line.trim_start().starts_with(it))
    };
    // Stop at the first error, because the parser would return it forever.
    let documents = serde_norway::Deserializer::from_str(&text).map(Value::deserialize);
    let documents: Vec<Value> = documents.map_while(Result::ok).collect();
    let mut start = match find_container(&documents) {
        Some(container) => of_container(container)?,
        None if text.lines().any(is_assignment) => of_unit(&text, &read_config)?,
        None if documents.first().is_some_and(is_configuration) => return of_file(path, &text),
        None => return Err(NOT_UNDERSTOOD.to_owned()),
    };
    if start.env.get("ETCD_PROXY").is_some_and(|mode| mode != "off") {
        return Err("ETCD_PROXY starts a proxy of the v2 API, which ringd does not have".to_owned());
    }
    // Use the default for variables whose value is known only at startup.
    start.env.retain(|_, value| value != UNKNOWN);
    match Config::parse(start.args, start.env).map_err(|error| {
        format!("{error}; ringd would not start, so remove or correct this setting")
    })? {
        Command::Run(config) => Ok(*config),
        Command::ReadFile(path) => of_file(&path, &read_config(&path)?),
        Command::Version | Command::Help => Err("the command does not start a member".to_owned()),
    }
}

/// Whether a YAML document looks like an etcd configuration file, judging by its top-level keys.
fn is_configuration(document: &Value) -> bool {
    let keys = ["name", "data-dir", "listen-client-urls", "initial-cluster"];
    // A Compose file also has a `name`, but it has `services` too.
    keys.iter().any(|key| document.get(key).is_some()) && document.get("services").is_none()
}

/// Finds etcd's container in the YAML documents of a Kubernetes manifest: the container named `etcd`, or else the first
/// one. Searches pods, StatefulSets and lists.
fn find_container(documents: &[Value]) -> Option<&Value> {
    fn collect<'a>(object: &'a Value, found: &mut Vec<&'a Value>) {
        let list = |value: &'a Value| value.as_sequence().into_iter().flatten();
        found.extend(list(&object["spec"]["containers"]));
        for inner in list(&object["items"]).chain(object["spec"].get("template")) {
            collect(inner, found);
        }
    }
    let mut found = Vec::new();
    documents.iter().for_each(|document| collect(document, &mut found));
    // `false` sorts first, and `min_by_key` returns the first of equal elements.
    found.into_iter().min_by_key(|container| container["name"] != "etcd")
}

#[derive(Deserialize)]
struct Container {
    #[serde(rename = "envFrom")]
    env_from: Option<Value>,
    #[serde(default)]
    command: Vec<String>,
    #[serde(default)]
    args: Vec<String>,
    #[serde(default)]
    env: Vec<Variable>,
}

#[derive(Deserialize)]
struct Variable {
    name: String,
    value: Option<String>,
}

fn of_container(container: &Value) -> Result<Start, String> {
    // The parser's own error would quote the value, which may be a password.
    let container = Container::deserialize(container).map_err(|_| {
        "the container is not valid: `command` and `args` must be lists of strings, and the names and values in `env` strings"
    })?;
    if container.env_from.is_some() {
        return Err(
            "the container has settings in `envFrom`; give a file with its variables instead"
                .to_owned(),
        );
    }
    let mut env = BTreeMap::new();
    // As in Kubernetes, a value can refer only to the variables before it.
    for Variable { name, value } in container.env {
        let value = expand(value.as_deref().unwrap_or(UNKNOWN), ("$(", ')'), &env);
        env.insert(name, value);
    }
    let words = container.command.iter().chain(&container.args);
    let words = words.map(|word| expand(word, ("$(", ')'), &env)).collect();
    Ok(Start { args: arguments(words)?, env })
}

/// Extracts arguments and environment from a systemd unit or a file of variables. `read` loads an `EnvironmentFile`.
fn of_unit(text: &str, read: &dyn Fn(&Path) -> Result<String, String>) -> Result<Start, String> {
    let split = |name: &str, value: &str| {
        shlex::split(value).ok_or_else(|| format!("a quote is not closed in {name}"))
    };
    let (mut command, mut env, mut files) = (String::new(), BTreeMap::new(), Vec::new());
    // `systemctl cat` names the unit's file in a comment.
    let unit = text.lines().find_map(|line| line.strip_prefix("# /")?.strip_suffix(".service"));
    let unit = unit.and_then(|path| path.rsplit('/').next()).unwrap_or("etcd");
    let text = text.replace("%H", "localhost").replace("%p", unit).replace("%N", unit);
    for (name, value) in assignments(&text) {
        match name.as_str() {
            "ExecStart" => command = value,
            // In systemd, an empty assignment resets the list.
            "Environment" if value.is_empty() => env.clear(),
            "EnvironmentFile" if value.is_empty() => files.clear(),
            "EnvironmentFile" if value.contains(['%', '*']) => {
                return Err(format!("the name {value} is not understood; give that file instead"));
            }
            "Environment" => env.extend(assignments(&split(&name, &value)?.join("\n"))),
            "EnvironmentFile" => files.push(value),
            _ if name.starts_with("ETCD_") => drop(env.insert(name, unquote(&value))),
            _ => {}
        }
    }
    // The files come last, because in systemd they override `Environment=`.
    for file in files {
        let path = PathBuf::from(file.trim_start_matches('-'));
        // A dash makes the file optional.
        if !file.starts_with('-') || path.exists() {
            env.extend(assignments(&read(&path)?).map(|(name, value)| (name, unquote(&value))));
        }
    }
    let mut words = Vec::new();
    for word in split("ExecStart", &command)? {
        // systemd splits `$NAME` into words, but keeps `${NAME}` as one argument.
        match word.strip_prefix('$').filter(|name| !name.starts_with('{')) {
            Some(name) => words.extend(split(name, env.get(name).map_or("", String::as_str))?),
            None => words.push(expand(&word, ("${", '}'), &env)),
        }
    }
    Ok(Start { args: arguments(words)?, env })
}

/// Parses the `NAME=VALUE` lines of a text, joining continuation lines.
fn assignments(text: &str) -> impl Iterator<Item = (String, String)> + use<> {
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';']));
    let joined = lines.collect::<Vec<_>>().join("\n").replace("\\\n", " ");
    let pairs =
        joined.lines().filter_map(|line| line.trim_start_matches("export ").split_once('='));
    pairs
        .map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()))
        .collect::<Vec<_>>()
        .into_iter()
}

fn unquote(value: &str) -> String {
    shlex::split(value).map_or_else(|| value.to_owned(), |words| words.join(" "))
}

/// Replaces variable references in `text` with their values in `env`, or with [`UNKNOWN`] if they have none. `marks`
/// are the opening and closing delimiters of a reference, such as `${` and `}`.
fn expand(text: &str, marks: (&str, char), env: &BTreeMap<String, String>) -> String {
    let (mut expanded, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once(marks.0)
        && let Some((name, after)) = after.split_once(marks.1)
    {
        expanded.extend([before, env.get(name).map_or(UNKNOWN, String::as_str)]);
        rest = after;
    }
    expanded + rest
}

/// Strips the program name from a command line. Fails if the program is neither etcd nor ringd.
fn arguments(mut words: Vec<String>) -> Result<Vec<String>, String> {
    if words.first().is_some_and(|first| !first.starts_with("--")) {
        let program = words.remove(0);
        if !["etcd", "ringd"].iter().any(|name| program.ends_with(name)) {
            // The word may be a whole command line, with passwords.
            let program = program.split_whitespace().next().unwrap_or_default();
            return Err(format!(
                "etcd is started through {program}; give a file with its flags or variables instead"
            ));
        }
    }
    Ok(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start<const N: usize>(args: &[&str], env: [(&str, &str); N]) -> Start {
        let env = env.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        Start { args: args.iter().map(|arg| (*arg).to_owned()).collect(), env }
    }

    #[test]
    fn parsing_a_systemd_unit_applies_overrides_and_expands_variables() {
        let unit = "[Service]\nEnvironment=\"ETCD_NAME=%H\" DIR=/old\nEnvironmentFile=/etc/default/etcd\n\
            EnvironmentFile=-/no/such/file\nExecStart=/usr/bin/etcd --old\n# override.conf\nExecStart=\n\
            ExecStart=/usr/bin/etcd \\\n  # a comment\n  --data-dir=${DIR}/data $MORE $NONE\n";
        let read = |_: &Path| Ok("DIR=/new\r\nMORE=\"--a --b\"\r\n".to_owned());
        let env = [("ETCD_NAME", "localhost"), ("DIR", "/new"), ("MORE", "--a --b")];
        assert_eq!(of_unit(unit, &read), Ok(start(&["--data-dir=/new/data", "--a", "--b"], env)));
        assert!(of_unit("ExecStart=/bin/sh -c etcd", &read).unwrap_err().contains("/bin/sh"));
    }

    #[test]
    fn variables_in_a_pod_manifest_are_expanded() {
        let manifest = "spec:\n template:\n  spec:\n   containers:\n   - {name: backup, command: [sleep]}\n   \
            - name: etcd\n     command: [etcd, '--name=$(NAME)']\n     args: ['--x=http://$(IP):1']\n     \
            env: [{name: NAME, value: a}, {name: IP, valueFrom: {}}]\n";
        let expected =
            start(&["--name=a", "--x=http://127.0.0.1:1"], [("NAME", "a"), ("IP", UNKNOWN)]);
        let documents = [serde_norway::from_str(manifest).unwrap()];
        assert_eq!(of_container(find_container(&documents).unwrap()), Ok(expected));
    }
}
