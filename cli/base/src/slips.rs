//! Finds slips in command lines that parse: an empty argument or variable, as an unset shell
//! variable leaves it, and a misspelt flag in the place of a missing value.

use std::ffi::{OsStr, OsString};

use clap::error::ContextKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches};

use crate::args::{Global, command};
use crate::context::{EnvVars, replaced_auth, replaced_cluster};
use crate::failure::Failure;

/// Arguments for which the empty string has a meaning, or a more helpful error elsewhere.
const MAY_BE_EMPTY: &[&str] = &[
    "key",
    "keys",
    "value",
    "if_value",
    "prefix",
    "start",
    "end",
    "endpoints",
    "context",
    "zone",
    "cursor",
];

/// Commands that take a node's settings, which have their own validation.
const TAKE_SETTINGS: &[&str] = &["server", "config", "doctor"];

/// Commands for which no variable selects a cluster.
const OFFLINE: &[&str] = &["server", "config", "demo", "version", "completion", "man"];

/// Checks a parsed command line, whose arguments are `words`. Returns warnings about what is
/// doubtful.
pub fn check(
    parser: &clap::Command,
    matches: &ArgMatches,
    words: &[OsString],
    global: &Global,
    env: &EnvVars,
) -> Result<Vec<String>, Failure> {
    let Some((name, inner)) = matches.subcommand() else { return Ok(Vec::new()) };
    if !TAKE_SETTINGS.contains(&name)
        && let Some(arg) = find_empty(parser, matches)
    {
        return Err(empty(&arg));
    }
    if !OFFLINE.contains(&name) {
        check_variables(global, env)?;
    }
    let mut warnings = Vec::new();
    if matches!(name, "put" | "append")
        && let Some(value) = inner.get_one::<String>("value")
    {
        let mut separated = words.iter().skip_while(|word| *word != "--");
        if !separated.any(|word| word == value.as_str()) {
            warnings.extend(check_value(name, value)?);
        }
    }
    Ok(warnings)
}

/// Refuses an empty variable that gives way to a context. A script that lost its value would act on
/// its user's cluster, or with its user's rights.
fn check_variables(global: &Global, env: &EnvVars) -> Result<(), Failure> {
    let replaced = replaced_cluster(global, env).or_else(|| replaced_auth(global, env));
    let Some((variable, context)) = replaced else { return Ok(()) };
    Err(Failure::usage(format!("{variable} is set but empty, so nothing was done"))
        .next(format!("give it a value, or unset it to use the context {context}")))
}

/// Returns the name of the first argument that is empty without a meaning.
fn find_empty(parser: &clap::Command, matches: &ArgMatches) -> Option<String> {
    let is_wrong = |arg: &&Arg| {
        let id = arg.get_id().as_str();
        !MAY_BE_EMPTY.contains(&id) && is_empty(matches, id)
    };
    if let Some(arg) = parser.get_arguments().find(is_wrong) {
        let positional = || arg.get_id().as_str().to_uppercase();
        return Some(arg.get_long().map_or_else(positional, |long| format!("--{long}")));
    }
    let (name, matches) = matches.subcommand()?;
    find_empty(parser.find_subcommand(name)?, matches)
}

/// Returns whether the command line gives this argument, but only as the empty string.
fn is_empty(matches: &ArgMatches, id: &str) -> bool {
    let Ok(Some(mut values)) = matches.try_get_raw(id) else { return false };
    matches.value_source(id) == Some(ValueSource::CommandLine)
        && values.len() > 0
        && values.all(OsStr::is_empty)
}

fn empty(name: &str) -> Failure {
    Failure::usage(format!("{name} is empty, so nothing was done"))
        .next("give it a value or leave it out; in a script, look for a variable that is not set")
}

/// Refuses a value of `put` or `append` that resembles one of its flags, and warns of any other that
/// has the form of a flag. Scripts do store such values.
fn check_value(verb: &str, value: &str) -> Result<Option<String>, Failure> {
    let name = value.trim_start_matches('-').split('=').next().unwrap_or_default();
    let dashes = value.len() - value.trim_start_matches('-').len();
    let is_name = name.starts_with(|char: char| char.is_ascii_alphabetic())
        && name.chars().all(|char| char.is_ascii_alphanumeric() || "-_".contains(char));
    if !is_name || !(1..=2).contains(&dashes) {
        return Ok(None);
    }
    let flag = format!("--{name}");
    // The parser knows the flags, and how near a misspelling is.
    let error = command().try_get_matches_from(["coracle", verb, "key", "value", &flag]).err();
    let unknown = error.filter(|error| error.kind() == clap::error::ErrorKind::UnknownArgument);
    let meant = match unknown {
        None => Some(flag),
        Some(_) if dashes == 1 => return Ok(None),
        Some(error) => error.get(ContextKind::SuggestedArg).map(ToString::to_string),
    };
    let remedy = format!("a value like this belongs after --: coracle {verb} [FLAGS] -- KEY VALUE");
    match meant {
        None => Ok(Some(format!("{value} is no flag, so it is written as the value; {remedy}"))),
        Some(flag) => {
            let what = format!("the value is missing: {value} looks like the flag {flag}");
            Err(Failure::usage(what).next(remedy))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::{ContextEntry, Contexts};

    /// Checks a line in which `''` is the empty string.
    fn check_in(env: &EnvVars, line: &str) -> Result<Vec<String>, Failure> {
        let words = ["coracle"].into_iter().chain(line.split(' '));
        let words: Vec<OsString> = words.map(|word| word.replace("''", "").into()).collect();
        let matches = command().try_get_matches_from(&words).expect(line);
        check(&command(), &matches, &words, &Global::default(), env)
    }

    fn check_line(line: &str) -> Result<Vec<String>, Failure> {
        check_in(&EnvVars::default(), line)
    }

    #[test]
    fn the_listed_commands_exist() {
        let parser = command();
        for path in [TAKE_SETTINGS, OFFLINE].concat() {
            assert!(parser.find_subcommand(path).is_some(), "{path}");
        }
    }

    #[test]
    fn an_empty_argument_is_refused() {
        for (line, name) in [
            ("delete-range -k '' --yes", "--keyspace"),
            ("put a b --keyspace=", "--keyspace"),
            ("import a -k ''", "--keyspace"),
            ("queue purge a -k '' --yes", "--keyspace"),
            ("keyspace rm '' --yes", "NAME"),
            ("restore b -k a --as ''", "--as"),
            ("export -k ''", "--keyspace"),
            ("context add a n1:7400 -k ''", "--keyspace"),
            ("limit set a -k '' --ops 1", "--keyspace"),
            ("backup status ''", "NAME"),
            ("backup create a --to b --without ''", "--without"),
            ("init --closed --continues ''", "--continues"),
            ("get a --node-name ''", "--node-name"),
        ] {
            let what = check_line(line).expect_err(line).what;
            assert!(what.starts_with(&format!("{name} is empty")), "{line}: {what}");
        }
    }

    #[test]
    fn an_empty_variable_does_not_give_way_to_a_context() {
        let dir = tempfile::tempdir().unwrap();
        let home = EnvVars { config_dir: Some(dir.path().join(".config")), ..EnvVars::default() };
        let no_cluster = EnvVars { empty_cluster: Some("CORACLE_ENDPOINTS"), ..home.clone() };
        let no_token = EnvVars { empty_auth: Some("CORACLE_TOKEN"), ..home.clone() };
        assert_eq!(check_in(&no_cluster, "delete-range --yes"), Ok(Vec::new()));
        let (endpoints, credentials) = (vec!["n1:7400".to_owned()], Some("admin.pem".into()));
        let entry = ContextEntry { endpoints, credentials, ..ContextEntry::default() };
        let mut contexts = Contexts::default();
        contexts.contexts.insert("prod".to_owned(), entry);
        contexts.set_current("prod");
        contexts.save(&home.path().unwrap()).unwrap();
        for (env, line) in [(&no_cluster, "put a 1"), (&no_token, "delete-range --yes")] {
            assert!(check_in(env, line).expect_err(line).what.contains("set but empty"));
        }
        let named = EnvVars { context: Some("prod".to_owned()), ..no_cluster };
        assert_eq!(check_in(&named, "delete-range --yes"), Ok(Vec::new()));
    }

    #[test]
    fn meaningful_empty_arguments_and_dashes_pass() {
        for line in [
            "put a '' --if-value ''",
            "scan --prefix '' --start '' --endpoints n1:7400,",
            "server --join ''",
            "replica set --read-replicas 1 --zone ''",
            "put a -5",
            "put a -",
            "put a -rf",
            "put a -----BEGIN",
            "put -- a --ifabsent",
        ] {
            assert_eq!(check_line(line), Ok(Vec::new()), "{line}");
        }
    }

    #[test]
    fn a_misspelt_flag_is_no_value() {
        for line in ["put lock --ifabsent --ttl 30s", "put lock --if_absent", "put lock -if-absent"]
        {
            let what = check_line(line).expect_err(line).what;
            assert!(what.ends_with("the flag --if-absent"), "{line}: {what}");
        }
        assert_eq!(check_line("put options --gzip").unwrap().len(), 1);
    }
}
