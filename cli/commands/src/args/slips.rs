//! Refuses command lines that parse but that nobody means: an empty argument, as an unset shell
//! variable leaves it, and a misspelt flag in the place of a missing value.

use std::ffi::{OsStr, OsString};

use clap::error::ContextKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches};

use super::command;
use crate::failure::Failure;

/// Arguments for which the empty string has a meaning, or a more helpful error elsewhere.
const MAY_BE_EMPTY: &[&str] =
    &["key", "keys", "value", "if_value", "prefix", "start", "end", "endpoints", "context"];

/// Commands that take a node's settings, which have their own validation.
const TAKE_SETTINGS: &[&str] = &["server", "config", "doctor"];

/// Checks a parsed command line, whose arguments are `words`. Returns a warning if it is doubtful.
pub fn check(
    parser: &clap::Command,
    matches: &ArgMatches,
    words: &[OsString],
) -> Result<Option<String>, Failure> {
    match matches.subcommand() {
        Some((name, _)) if TAKE_SETTINGS.contains(&name) => return Ok(None),
        // It deletes the keys that the backup lacks, in the whole keyspace if the prefix is empty.
        Some(("restore", restore)) if restore.get_flag("exact") && is_empty(restore, "prefix") => {
            return Err(empty("--prefix"));
        }
        _ => check_empty(parser, matches)?,
    }
    let put = matches.subcommand_matches("put");
    let Some(value) = put.and_then(|put| put.get_one::<String>("value")) else { return Ok(None) };
    let mut literal = words.iter().skip_while(|word| *word != "--");
    if literal.any(|word| word == value.as_str()) { Ok(None) } else { check_value(value) }
}

fn check_empty(parser: &clap::Command, matches: &ArgMatches) -> Result<(), Failure> {
    let is_wrong = |arg: &&Arg| {
        let id = arg.get_id().as_str();
        !MAY_BE_EMPTY.contains(&id) && is_empty(matches, id)
    };
    if let Some(arg) = parser.get_arguments().find(is_wrong) {
        let positional = || arg.get_id().as_str().to_uppercase();
        return Err(empty(&arg.get_long().map_or_else(positional, |long| format!("--{long}"))));
    }
    let Some((name, matches)) = matches.subcommand() else { return Ok(()) };
    parser.find_subcommand(name).map_or(Ok(()), |parser| check_empty(parser, matches))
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

/// Refuses a value of `put` that resembles one of its flags, and warns of any other that has the
/// form of a flag. Scripts do store such values.
fn check_value(value: &str) -> Result<Option<String>, Failure> {
    let name = value.trim_start_matches('-').split('=').next().unwrap_or_default();
    let dashes = value.len() - value.trim_start_matches('-').len();
    let is_name = name.starts_with(|char: char| char.is_ascii_alphabetic())
        && name.chars().all(|char| char.is_ascii_alphanumeric() || "-_".contains(char));
    if !is_name || !(1..=2).contains(&dashes) {
        return Ok(None);
    }
    let flag = format!("--{name}");
    // The parser knows the flags, and how near a misspelling is.
    let error = command().try_get_matches_from(["coracle", "put", "key", "value", &flag]).err();
    let unknown = error.filter(|error| error.kind() == clap::error::ErrorKind::UnknownArgument);
    let meant = match unknown {
        None => Some(flag),
        Some(_) if dashes == 1 => return Ok(None),
        Some(error) => error.get(ContextKind::SuggestedArg).map(ToString::to_string),
    };
    let remedy = "a value like this belongs after --: coracle put [FLAGS] -- KEY VALUE";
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

    /// Checks a line in which `''` is the empty string.
    fn check_line(line: &str) -> Result<Option<String>, Failure> {
        let words = ["coracle"].into_iter().chain(line.split(' '));
        let words: Vec<OsString> = words.map(|word| word.replace("''", "").into()).collect();
        check(&command(), &command().try_get_matches_from(&words).expect(line), &words)
    }

    #[test]
    fn an_empty_argument_selects_no_default() {
        for (line, name) in [
            ("delete-range -k '' --yes", "--keyspace"),
            ("put a b --keyspace=", "--keyspace"),
            ("export -k ''", "--keyspace"),
            ("import a -k ''", "--keyspace"),
            ("context add a n1:7400 -k ''", "--keyspace"),
            ("limit set a -k '' --ops 1", "--keyspace"),
            ("keyspace delete '' --yes", "NAME"),
            ("backup status ''", "NAME"),
            ("init --closed --continues ''", "--continues"),
            ("get a --node-name ''", "--node-name"),
            ("restore b -k a --as ''", "--as"),
            ("restore b -k a --in-place --exact --prefix ''", "--prefix"),
        ] {
            let what = check_line(line).expect_err(line).what;
            assert!(what.starts_with(&format!("{name} is empty")), "{line}: {what}");
        }
    }

    #[test]
    fn meaningful_empty_arguments_and_dashes_pass() {
        for line in [
            "put a '' --if-value ''",
            "scan --prefix '' --start '' --endpoints n1:7400,",
            "restore b --all --prefix ''",
            "server --join ''",
            "put a -5",
            "put a -",
            "put a -rf",
            "put a -----BEGIN",
            "put -- a --ifabsent",
        ] {
            assert_eq!(check_line(line), Ok(None), "{line}");
        }
    }

    #[test]
    fn a_misspelt_flag_is_no_value() {
        for line in ["put lock --ifabsent --ttl 30s", "set lock --if_absent", "put lock -if-absent"]
        {
            let what = check_line(line).expect_err(line).what;
            assert!(what.ends_with("the flag --if-absent"), "{line}: {what}");
        }
        assert!(check_line("put options --gzip").unwrap().is_some());
    }
}
