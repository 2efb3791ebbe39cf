//! Resolves command-line arguments and environment variables to one value per flag, following Go's `flag` package and
//! etcd's rules for the environment.

use std::collections::BTreeMap;
use std::ffi::OsString;

use super::flags::{self, Effect, FLAGS, Spelling};
use super::self_managed::MOMENT_FLAGS;
use super::value::{Kind, Value};
use super::{UsageError, err};
use crate::redact;

/// Where a flag's value came from, so that errors and warnings can name it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    Default,
    /// The value came from the command line. Holds the flag's name as written, without the leading dashes.
    Flag(String),
    Env(String),
    /// The value came from a configuration file. Holds the text "KEY of FILE", for use in messages.
    File(String),
}

#[derive(Clone, Debug)]
struct Given {
    source: Source,
    text: String,
    value: Value,
}

/// The resolved value of every flag in `FLAGS`.
pub struct Settings {
    given: Vec<Given>,
    /// The feature gates that the user has set through `--experimental-*` flags of older etcd versions. The key is the
    /// gate's name. The value says where the flag was given, and whether it enables the gate.
    former_gates: BTreeMap<&'static str, (Source, bool)>,
    pub warnings: Vec<String>,
    /// Whether the settings come from a configuration file.
    pub is_file: bool,
}

/// The action that the command line selects: run the server, read a configuration file, or print the version or the
/// help. `ETCD_*` variables count as flags only for `Run`.
pub enum Action {
    Run(Settings),
    /// Read all settings from the configuration file at this path.
    File(String),
    Version,
    Help,
}

/// `ETCD_*` environment variables that set no flag, but that etcd treats specially. ringd does not warn about them as
/// unknown variables.
const OTHER_VARIABLES: &[&str] = &["ETCD_UNSUPPORTED_ARCH", "ETCD_VERSION"];

pub fn read(
    args: impl IntoIterator<Item = OsString>,
    env: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Action, UsageError> {
    let mut settings = Settings::defaults()?;
    let args = (1..)
        .zip(args)
        .map(|(number, arg)| {
            arg.into_string().map_err(|_| err(format!("argument {number} is not UTF-8")))
        })
        .collect::<Result<Vec<_>, _>>()?;
    redact::note_logins(&args);
    let read = settings.read_args(args.clone());
    if !read.map_err(|error| err(redact::usage_error(&error.0, &args)))? {
        return Ok(Action::Help);
    }
    if settings.bool("version") {
        return Ok(Action::Version);
    }
    let env: Vec<_> = env.into_iter().collect();
    // Look for a file before reading the other variables: with one they are ignored, even if they are invalid.
    let named = env.iter().find(|(name, _)| name == "ETCD_CONFIG_FILE");
    let named = named.map(|(_, path)| path.to_string_lossy().into_owned());
    let path = match settings.text("config-file") {
        "" => named.unwrap_or_default(),
        path => path.to_owned(),
    };
    if !path.is_empty() {
        let is_variable = |flag: &str| {
            env.iter().any(|(name, value)| *name == *flags::env_name(flag) && !value.is_empty())
        };
        if let Some(flag) = MOMENT_FLAGS.iter().find(|it| settings.is_set(it) || is_variable(it)) {
            return Err(err(format!(
                "--config-file overrules --{flag} and its variable; put the setting into the file"
            )));
        }
        return Ok(Action::File(path));
    }
    settings.read_env(env)?;
    settings.check_effects()?;
    Ok(Action::Run(settings))
}

impl Settings {
    pub fn defaults() -> Result<Self, UsageError> {
        let given = FLAGS.iter().map(|flag| {
            let text = flag.default.to_owned();
            let value = flag.kind.read(&text).map_err(|rule| {
                err(format!("the default of --{} is not a value of it: {rule}", flag.name))
            })?;
            Ok(Given { source: Source::Default, text, value })
        });
        Ok(Self {
            given: given.collect::<Result<_, UsageError>>()?,
            former_gates: BTreeMap::new(),
            warnings: Vec::new(),
            is_file: false,
        })
    }

    /// Parses the command-line arguments. Returns false if help was requested.
    fn read_args(&mut self, args: Vec<String>) -> Result<bool, UsageError> {
        let mut args = args.into_iter();
        while let Some(arg) = args.next() {
            let body = match arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')) {
                // "--" ends the flags, and etcd accepts no positional arguments.
                Some("") if arg == "--" => match args.next() {
                    Some(rest) => return Err(err(format!("{rest:?} is not a valid flag"))),
                    None => break,
                },
                Some(body) if !body.is_empty() => body,
                _ if arg == "grpc-proxy" || arg == "gateway" => {
                    return Err(err(format!(
                        "ringd does not include `etcd {arg}`; run that command with etcd's own program, which works in \
                         front of ringd"
                    )));
                }
                _ => return Err(err(format!("{arg:?} is not a valid flag"))),
            };
            if body.starts_with(['-', '=']) {
                return Err(err(format!("bad flag syntax: {arg}")));
            }
            let (name, text) = match body.split_once('=') {
                Some((name, text)) => (name, Some(text.to_owned())),
                None => (body, None),
            };
            let Some((at, spelling)) = flags::find(name) else {
                // Help is not in the flag table: Go's `flag` package handles it as an undefined flag.
                if matches!(name, "h" | "help") {
                    return Ok(false);
                }
                return Err(err(format!("flag provided but not defined: -{name}")));
            };
            let text = match text {
                Some(text) => text,
                // As in Go, a boolean never takes the next argument: `--flag false` is an error.
                None if spelling.kind(at) == Kind::Bool => "true".to_owned(),
                None => {
                    let value = args.next().filter(|value| !redact::lacks_value(name, value));
                    value.ok_or_else(|| err(format!("flag needs an argument: -{name}")))?
                }
            };
            self.set(at, spelling, Source::Flag(name.to_owned()), text)?;
        }
        Ok(true)
    }

    fn read_env(
        &mut self,
        env: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<(), UsageError> {
        let mut env: Vec<_> = env
            .into_iter()
            .filter(|(name, _)| name.to_str().is_some_and(|name| name.starts_with("ETCD_")))
            .collect();
        // Sort, so that warnings and errors do not depend on the order of the environment.
        env.sort();
        for (name, text) in env {
            let name = name.to_string_lossy().into_owned();
            let text = text.into_string().map_err(|_| err(format!("{name} is not UTF-8")))?;
            let flag = name["ETCD_".len()..].to_ascii_lowercase().replace('_', "-");
            // Converting back rejects other spellings, such as `ETCD_data_dir`.
            let found = flags::find(&flag).filter(|_| flags::env_name(&flag) == name);
            // As in etcd, an empty variable counts as unset.
            if text.is_empty() || OTHER_VARIABLES.contains(&name.as_str()) {
                continue;
            }
            let Some((at, spelling)) = found else {
                self.warnings.push(format!("unrecognized environment variable {name}"));
                continue;
            };
            let former = match spelling {
                Spelling::Gate(gate) => self.former_gates.get(gate).map(|(source, _)| source),
                _ => self.given.get(at).map(|given| &given.source),
            };
            if let Some(Source::Flag(flag)) = former {
                self.warnings.push(format!("--{flag} on the command line wins over {name}"));
                continue;
            }
            self.set(at, spelling, Source::Env(name), text)?;
        }
        Ok(())
    }

    pub fn set(
        &mut self,
        at: usize,
        spelling: Spelling,
        source: Source,
        text: String,
    ) -> Result<(), UsageError> {
        redact::note_login(FLAGS.get(at).map_or("", |flag| flag.name), &text);
        let value = spelling.kind(at).read(&text).map_err(|rule| invalid(&source, &text, &rule))?;
        match spelling {
            Spelling::Current => {}
            Spelling::Experimental => self.warnings.push(format!(
                "{} is the old name of --{}",
                source_name(&source),
                FLAGS.get(at).map_or("", |f| f.name)
            )),
            Spelling::Gate(gate) => {
                self.warnings.push(format!(
                    "{} is the old name of --feature-gates {gate}={text}",
                    source_name(&source)
                ));
                // Kept apart from `--feature-gates`, so that several old flags add up instead of replacing each other.
                self.former_gates.insert(gate, (source, value == Value::Bool(true)));
                return Ok(());
            }
        }
        if let Some(slot) = self.given.get_mut(at) {
            *slot = Given { source, text, value };
        }
        Ok(())
    }

    /// Adds a warning for each flag that was set but has no effect.
    pub fn check_effects(&mut self) -> Result<(), UsageError> {
        let given: Vec<_> = FLAGS
            .iter()
            .zip(&self.given)
            .filter(|(_, given)| given.source != Source::Default)
            .map(|(flag, given)| {
                (flag, source_name(&given.source), given.text.clone(), given.value.clone())
            })
            .collect();
        for (flag, name, text, value) in given {
            // Compare parsed values, so that another spelling of the default causes no warning.
            let changed = flag.kind.read(flag.default).as_ref() != Ok(&value);
            match flag.effect {
                Effect::Supported(..) => {}
                Effect::None(why) if changed => {
                    self.warnings.push(format!("{name} {text:?} has no effect: {why}"));
                }
                Effect::Legacy => {
                    self.warnings.push(format!("{name} is no longer supported - ignoring"));
                }
                Effect::None(_) => {}
            }
        }
        Ok(())
    }

    fn get(&self, name: &str) -> Option<&Given> {
        FLAGS.iter().zip(&self.given).find(|(flag, _)| flag.name == name).map(|(_, given)| given)
    }

    pub fn is_set(&self, name: &str) -> bool {
        self.get(name).is_some_and(|given| given.source != Source::Default)
    }

    pub fn bool(&self, name: &str) -> bool {
        matches!(self.get(name), Some(Given { value: Value::Bool(true), .. }))
    }

    pub fn uint(&self, name: &str) -> u64 {
        match self.get(name) {
            Some(Given { value: Value::Uint(n), .. }) => *n,
            _ => 0,
        }
    }

    pub fn int(&self, name: &str) -> i64 {
        match self.get(name) {
            Some(Given { value: Value::Int(n), .. }) => *n,
            _ => 0,
        }
    }

    pub fn duration_ns(&self, name: &str) -> i64 {
        match self.get(name) {
            Some(Given { value: Value::Duration(ns), .. }) => *ns,
            _ => 0,
        }
    }

    pub fn former_gates(&self) -> BTreeMap<&str, bool> {
        self.former_gates.iter().map(|(gate, (_, on))| (*gate, *on)).collect()
    }

    pub fn text(&self, name: &str) -> &str {
        self.get(name).map_or("", |given| &given.text)
    }

    pub fn urls(&self, name: &str) -> Vec<super::Url> {
        match self.get(name) {
            Some(Given { value: Value::Urls(urls), .. }) => urls.clone(),
            _ => Vec::new(),
        }
    }

    /// Builds the error for a value of flag `name` that violates `rule`.
    pub fn invalid(&self, name: &str, rule: &str) -> UsageError {
        match self.get(name) {
            Some(Given { source: Source::Default, text, .. }) => {
                invalid(&Source::Flag(name.to_owned()), text, rule)
            }
            Some(given) => invalid(&given.source, &given.text, rule),
            None => err(rule.to_owned()),
        }
    }
}

impl Spelling {
    /// Returns the type of value that a flag takes. `self` says whether the user wrote the flag's current name or an
    /// old one, and `at` is the flag's index in the table of all flags. An old flag that has become a feature gate
    /// always takes a boolean.
    pub fn kind(self, at: usize) -> Kind {
        match self {
            Spelling::Gate(_) => Kind::Bool,
            _ => FLAGS.get(at).map_or(Kind::Text, |flag| flag.kind),
        }
    }
}

fn source_name(source: &Source) -> String {
    match source {
        Source::Default => "the default".to_owned(),
        Source::Flag(name) => format!("--{name}"),
        Source::Env(name) | Source::File(name) => name.clone(),
    }
}

fn invalid(source: &Source, text: &str, rule: &str) -> UsageError {
    let place = match source {
        Source::Default => "the default".to_owned(),
        Source::Flag(name) => format!("flag -{name}"),
        Source::Env(name) | Source::File(name) => name.clone(),
    };
    err(format!("invalid value {text:?} for {place}: {rule}"))
}
