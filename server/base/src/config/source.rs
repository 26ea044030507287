//! Merges the sources of settings in order of precedence: flag, environment, file, default. An
//! unknown key is an error in every source.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::doubt;
use super::key::{self, KEYS, Key, SECTIONS};
use super::problem::{Code, Excerpt, Origin, Problem, ValueError};
use super::suggest;
use super::value::{RawValue, Value};

/// Prefix of environment variables that are settings. An unknown variable with it is an error.
const ENV_PREFIX: &str = "CORACLE__";

/// All sources of settings, supplied by the caller. This module reads neither files nor the
/// environment.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// The configuration file, if any.
    pub file: Option<SourceFile>,
    /// The environment. Variables without the prefix `CORACLE__` are ignored.
    pub env: BTreeMap<String, String>,
    /// `--set key=value` arguments in order; the last one for a key wins.
    pub set: Vec<(String, String)>,
    /// Dedicated flags, which override `--set`.
    pub flags: Vec<Flag>,
    /// Memory that the process may use; see [`super::memory_bytes`]. `None`: not known.
    pub memory_bytes: Option<u64>,
}

impl Sources {
    /// Returns a copy without the variables of other programs, which may hold secrets.
    pub(super) fn own(&self) -> Sources {
        let mut own = self.clone();
        own.env.retain(|name, _| name.starts_with(ENV_PREFIX));
        own
    }
}

/// A configuration file.
#[derive(Clone, Debug)]
pub struct SourceFile {
    /// Path shown in error messages.
    pub path: String,
    /// Its whole text.
    pub text: String,
}

/// A dedicated flag for one key.
#[derive(Clone, Debug)]
pub struct Flag {
    /// As it was typed: `--data-dir`.
    pub flag: &'static str,
    /// The key that it sets: `node.data_dir`.
    pub key: &'static str,
    /// Its value. Lists are separated by commas.
    pub value: String,
}

/// A value and where it came from.
#[derive(Clone, Debug)]
pub(super) struct Setting {
    pub(super) value: Value,
    pub(super) origin: Origin,
    /// Why the value is hardly what its author meant.
    pub(super) doubt: Option<Problem>,
}

/// The settings while they are being read.
pub(super) struct Layers {
    settings: BTreeMap<&'static str, Setting>,
    /// Keys whose value failed to parse. Cross-checks skip them to avoid follow-on errors.
    invalid: BTreeSet<&'static str>,
    pub(super) problems: Vec<Problem>,
}

impl Layers {
    /// Reads all sources, from lowest to highest precedence.
    pub(super) fn read(sources: &Sources) -> Layers {
        let mut layers =
            Layers { settings: BTreeMap::new(), invalid: BTreeSet::new(), problems: Vec::new() };
        for key in KEYS {
            let value = key.default(sources.memory_bytes);
            let setting = Setting { value, origin: Origin::Default, doubt: None };
            layers.settings.insert(key.name, setting);
        }
        if let Some(file) = &sources.file {
            layers.read_file(file);
        }
        layers.read_env(&sources.env);
        for (name, value) in &sources.set {
            let origin = Origin::Flag { flag: format!("--set {name}") };
            match key::find(name) {
                Some(key) => layers.put(key, &RawValue::Untyped(value), origin, None),
                None => layers.problems.push(unknown_key(name, origin, None)),
            }
        }
        for flag in &sources.flags {
            let key = key::find(flag.key).expect("a flag of the program names a key of the table");
            let origin = Origin::Flag { flag: flag.flag.to_owned() };
            layers.put(key, &RawValue::Untyped(&flag.value), origin, None);
        }
        layers
    }

    /// Returns the key's effective value, unless it failed to parse.
    pub(super) fn valid(&self, name: &str) -> Option<&Setting> {
        (!self.invalid.contains(name)).then(|| &self.settings[name])
    }

    /// All values by key.
    pub(super) fn into_settings(self) -> BTreeMap<&'static str, Setting> {
        self.settings
    }

    fn put(&mut self, key: &Key, raw: &RawValue<'_>, origin: Origin, excerpt: Option<Excerpt>) {
        let describe = |ValueError { code, message, fix }| Problem {
            code,
            message: format!("{}: {message}", key.name),
            origin: origin.clone(),
            // The line may have a private key.
            excerpt: excerpt.filter(|_| code != Code::Credentials),
            allowed: key.kind.allowed(),
            fix,
        };
        match key.kind.parse(raw) {
            Ok(value) => {
                let hidden = &self.settings[key.name].value;
                let doubt = doubt::find(key.kind, &value, &origin, hidden).map(describe);
                self.settings.insert(key.name, Setting { value, origin, doubt });
            }
            Err(error) => {
                self.invalid.insert(key.name);
                self.problems.push(describe(error));
            }
        }
    }

    fn read_env(&mut self, env: &BTreeMap<String, String>) {
        for (name, value) in env.range(ENV_PREFIX.to_owned()..) {
            if !name.starts_with(ENV_PREFIX) {
                break;
            }
            let origin = Origin::Env { name: name.clone() };
            match KEYS.iter().find(|key| key.env_name() == *name) {
                // Kubernetes passes a missing label as an empty variable. Other empty
                // variables are errors or empty lists: ignoring one could turn off TLS or move
                // the data.
                Some(key)
                    if matches!(key.name, "node.zone" | "node.region" | "node.slot")
                        && value.is_empty() => {}
                Some(key) => self.put(key, &RawValue::Untyped(value), origin, None),
                None => self.problems.push(unknown_variable(name, origin)),
            }
        }
    }

    fn read_file(&mut self, file: &SourceFile) {
        let (document, errors) = DeTable::parse_recoverable(&file.text);
        if !errors.is_empty() {
            // After a syntax error the recovered document is unreliable, so report only the
            // parser's errors.
            self.problems.extend(errors.iter().map(|error| {
                let location = Location::of(file, error.span().unwrap_or(0..0));
                Problem {
                    code: Code::Syntax,
                    message: error.message().replace('\n', " "),
                    origin: location.origin,
                    excerpt: Some(location.excerpt),
                    allowed: String::new(),
                    fix: "correct the line; `coracle config init` prints a whole file".to_owned(),
                }
            }));
            return;
        }
        let mut sections: Vec<_> = document.get_ref().iter().collect();
        // Report problems in file order.
        sections.sort_by_key(|(name, _)| name.span().start);
        for (name, section) in sections {
            self.read_section(file, name, section.get_ref());
        }
    }

    fn read_section(
        &mut self,
        file: &SourceFile,
        name: &Spanned<impl AsRef<str>>,
        section: &DeValue<'_>,
    ) {
        let location = Location::of(file, name.span());
        let name = name.get_ref().as_ref();
        let is_section = SECTIONS.iter().any(|(section, _)| *section == name);
        match section {
            DeValue::Table(keys) if is_section => {
                let mut keys: Vec<_> = keys.iter().collect();
                keys.sort_by_key(|(key, _)| key.span().start);
                for (key, value) in keys {
                    self.read_key(file, name, key, value);
                }
            }
            _ if is_section => self.problems.push(Problem {
                code: Code::Type,
                message: format!("{name} is a section, not a key"),
                origin: location.origin,
                excerpt: Some(location.excerpt),
                allowed: String::new(),
                fix: format!("write [{name}] on a line of its own, and its keys below"),
            }),
            DeValue::Table(_) => self.problems.push(unknown_section(name, location)),
            _ => self.problems.push(unknown_key(name, location.origin, Some(location.excerpt))),
        }
    }

    fn read_key(
        &mut self,
        file: &SourceFile,
        section: &str,
        name: &Spanned<impl AsRef<str>>,
        value: &Spanned<DeValue<'_>>,
    ) {
        let full_name = format!("{section}.{}", name.get_ref().as_ref());
        let Some(key) = key::find(&full_name) else {
            let location = Location::of(file, name.span());
            self.problems.push(unknown_key(&full_name, location.origin, Some(location.excerpt)));
            return;
        };
        let location = Location::of(file, value.span());
        self.put(key, &raw(value.get_ref()), location.origin, Some(location.excerpt));
    }
}

fn raw<'a>(value: &'a DeValue<'_>) -> RawValue<'a> {
    match value {
        DeValue::String(text) => RawValue::Text(text),
        DeValue::Integer(number) => RawValue::Number(number.to_string()),
        DeValue::Float(number) => RawValue::Number(number.to_string()),
        DeValue::Boolean(bool) => RawValue::Bool(*bool),
        DeValue::Array(items) => {
            RawValue::List(items.iter().map(|item| raw(item.get_ref())).collect())
        }
        DeValue::Datetime(_) => RawValue::Other("a date"),
        DeValue::Table(_) => RawValue::Other("a table"),
    }
}

/// A location in the file.
struct Location {
    origin: Origin,
    excerpt: Excerpt,
}

impl Location {
    fn of(file: &SourceFile, span: Range<usize>) -> Location {
        let text = file.text.as_str();
        let mut start = span.start.min(text.len());
        while !text.is_char_boundary(start) {
            start -= 1;
        }
        let line_start = text[..start].rfind('\n').map_or(0, |at| at + 1);
        let line_end = text[start..].find('\n').map_or(text.len(), |at| start + at);
        let line = text[line_start..line_end].trim_end_matches('\r');
        let offset = text[line_start..start].chars().count();
        let span_len =
            text.get(start..span.end.min(line_end)).map_or(0, |part| part.chars().count());
        Location {
            origin: Origin::File {
                path: file.path.clone(),
                line: text[..start].matches('\n').count() + 1,
                column: offset + 1,
            },
            excerpt: Excerpt { line: line.to_owned(), offset, len: span_len },
        }
    }
}

/// Builds the error for an unknown key.
pub(super) fn unknown_key(name: &str, origin: Origin, excerpt: Option<Excerpt>) -> Problem {
    let fix = match suggest::nearest_key(name, KEYS.iter().map(|key| key.name)) {
        Some(key) => format!("did you mean {key}?"),
        None => "remove it; `coracle config init` prints every key".to_owned(),
    };
    let allowed = match name.split_once('.') {
        Some((section, _)) => {
            let keys: Vec<&str> =
                KEYS.iter().filter(|key| key.section() == section).map(Key::short_name).collect();
            if keys.is_empty() {
                String::new()
            } else {
                format!("in {section}: {}", keys.join(", "))
            }
        }
        None => String::new(),
    };
    let message = format!("there is no setting {name:?}");
    Problem { code: Code::UnknownKey, message, origin, excerpt, allowed, fix }
}

fn unknown_section(name: &str, location: Location) -> Problem {
    let names: Vec<&str> = SECTIONS.iter().map(|(name, _)| *name).collect();
    let fix = match suggest::nearest(name, names.iter().copied()) {
        Some(section) => format!("did you mean [{section}]?"),
        None => "remove it; `coracle config init` prints every section".to_owned(),
    };
    Problem {
        code: Code::UnknownKey,
        message: format!("there is no section {name:?}"),
        origin: location.origin,
        excerpt: Some(location.excerpt),
        allowed: names.join(", "),
        fix,
    }
}

fn unknown_variable(name: &str, origin: Origin) -> Problem {
    let key = name[ENV_PREFIX.len()..].replace("__", ".").to_ascii_lowercase();
    let fix = match suggest::nearest_key(&key, KEYS.iter().map(|key| key.name)) {
        Some(suggestion) => {
            let suggestion = key::find(suggestion).expect("suggestions come from the table");
            format!("did you mean {}?", suggestion.env_name())
        }
        None => "unset it; `coracle config init` prints every key".to_owned(),
    };
    Problem {
        code: Code::UnknownKey,
        message: format!("{name} names no setting"),
        origin,
        excerpt: None,
        allowed: format!("{ENV_PREFIX}<SECTION>__<KEY> in capitals"),
        fix,
    }
}
