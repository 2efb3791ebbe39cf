//! Generates `docs/CONFIGURATION.md` from the flag table. `tests/docs.rs` checks that the file is up to date.

use std::fmt::Write;

use super::file::NESTED;
use super::flags::{Effect, FLAGS, Flag, Group};
use super::value::Kind;

const HEAD: &str = "\
# Configuration

<!-- Generated from src/config/. To change it: UPDATE=1 cargo test --test docs configuration -->

ringd accepts the flags and environment variables of etcd 3.7. Flags that begin with `--ringd-` exist only here.

- `--data-dir DIR`, `--data-dir=DIR` and the environment variable `ETCD_DATA_DIR=DIR` mean the same. The command line
  wins. All other flags work in the same way.
- Durations are written like `100ms`, `10s` or `1h30m`.
- Names from older versions of etcd, such as `--experimental-corrupt-check-time`, are accepted with a warning.
- An unknown flag or an invalid value ends the process with exit code 2 and one line that names the flag and the rule.
- A member reads some flags only at its first start, when it creates its data directory: `--initial-cluster`,
  `--initial-cluster-state`, `--initial-cluster-token`, `--initial-advertise-peer-urls` and all `--discovery-…` flags.

`ringd completion bash` (or `zsh`, `fish`) prints completions for your shell, and `ringd man` the manual page.
";

const FILE: &str = "
## Configuration file

`--config-file FILE` reads a YAML file in etcd's format. The file then holds the whole configuration: all other flags and
environment variables are ignored. Its keys are the names of the flags. Durations are whole numbers of nanoseconds, or
texts such as `\"10s\"`.

```yaml
name: m1
data-dir: /var/lib/ringd
listen-client-urls: https://10.0.0.1:2379
advertise-client-urls: https://10.0.0.1:2379
client-transport-security:
  cert-file: /etc/ringd/server.pem
  key-file: /etc/ringd/server-key.pem
```

These settings are in maps of their own:

| map | key | flag |
|---|---|---|
";

/// Generates the Markdown page that documents all flags, `docs/CONFIGURATION.md`.
pub fn text() -> String {
    let mut out = HEAD.to_owned();
    for (group, title) in Group::ALL {
        let _ = write!(out, "\n## {title}\n\n| flag | default | meaning |\n|---|---|---|\n");
        for flag in FLAGS {
            if let Effect::Supported(of, help) = flag.effect
                && of == group
            {
                let _ =
                    writeln!(out, "| `--{}` | {} | {} |", flag.name, default(flag), prose(help));
            }
        }
    }
    out.push_str(FILE);
    for (map, key, flag) in NESTED {
        let _ = writeln!(out, "| `{}` | `{key}` | `--{flag}` |", map.replace(' ', ": "));
    }
    out.push_str(
        "\n## Flags of etcd without effect\n\nringd accepts these flags, so that existing command lines keep working. \
         A value other than the default is answered with a\nwarning.\n\n| flag | why it has no effect |\n|---|---|\n",
    );
    for flag in FLAGS {
        if let Effect::None(why) = flag.effect {
            let _ = writeln!(out, "| `--{}` | {} |", flag.name, prose(why));
        }
    }
    let legacy = FLAGS.iter().filter(|flag| matches!(flag.effect, Effect::Legacy));
    let names: Vec<_> = legacy.map(|flag| format!("`--{}`", flag.name)).collect();
    let _ =
        write!(out, "\nThe following have no effect in etcd 3.7 either: {}.\n", names.join(", "));
    out
}

/// Formats a flag's default value, followed by the alternatives if the flag has a fixed set of values.
fn default(flag: &Flag) -> String {
    match flag.kind {
        Kind::OneOf(names) | Kind::Words(names) => {
            let others = names.iter().filter(|name| **name != flag.default);
            let others: Vec<_> = others.map(|name| format!("`{name}`")).collect();
            format!("`{}`; or {}", flag.default, others.join(", "))
        }
        _ if flag.shown_default().is_empty() => String::new(),
        _ => format!("`{}`", flag.default),
    }
}

/// Converts a help text to Markdown: flags become code spans, and `<` is escaped.
fn prose(text: &str) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some(start) = rest.find("--") {
        let (before, flag) = rest.split_at(start);
        let is_part = |c: char| c.is_ascii_alphanumeric() || c == '-';
        let end = flag.find(|c| !is_part(c)).unwrap_or(flag.len());
        let _ = write!(out, "{before}`{}`", &flag[..end]);
        rest = &flag[end..];
    }
    out.push_str(rest);
    out.replace('<', "\\<")
}
