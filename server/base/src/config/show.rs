//! Renders settings for users: the sample file, `config show` and `config explain`.

use std::fmt::Write;

use textwrap::{Options, WordSplitter, wrap};

use super::key::{DefaultValue, KEYS, Key, SECTIONS, TEST_SECTION};
use super::source::Setting;
use super::value::Value;

/// Fills 100 columns after a prefix of two, and keeps names such as `--data-dir` whole.
fn wrapping() -> Options<'static> {
    Options::new(98).word_splitter(WordSplitter::NoHyphenation)
}

/// Renders a file with every key, its documentation and its default, all commented out. It omits
/// the keys for tests.
pub(super) fn sample() -> String {
    let mut out = String::from(
        "# Coracle: every setting with its default. Generated from the program's own table:\n\
         #   coracle config init\n\
         # Flags win over environment variables (CORACLE__RAFT__HEARTBEAT_INTERVAL=80ms), those over\n\
         # this file, this file over the defaults. Unknown keys are errors.\n\
         #   coracle config check FILE      coracle config show --origin      coracle config explain KEY\n",
    );
    for (section, description) in SECTIONS.iter().filter(|(name, _)| *name != TEST_SECTION) {
        let _ = write!(out, "\n# {description}\n[{section}]\n");
        for key in KEYS.iter().filter(|key| key.section() == *section) {
            out.push('\n');
            comment(&mut out, key.doc);
            comment(&mut out, &format!("Allowed: {}.", key.kind.allowed()));
            match key.default_value {
                DefaultValue::Fixed(_) => {}
                _ => comment(&mut out, &format!("Default: {}.", key.describe_default())),
            }
            let _ = writeln!(out, "#{} = {}", key.short_name(), example(key));
        }
    }
    out
}

/// Returns the default, or an example if the default is derived.
fn example(key: &Key) -> String {
    match (&key.default_value, key.default(None)) {
        // As on a machine with 16 GiB.
        (DefaultValue::MemoryShare { .. }, _) => key.default(Some(16 << 30)).to_string(),
        (_, Value::Unset) if key.name == "node.region" => "\"fra\"".to_owned(),
        (_, Value::Unset) if key.name == "node.slot" => "0".to_owned(),
        (_, Value::Unset) if key.name == "raft.voter_round_trip" => "\"0ms\"".to_owned(),
        (_, Value::Unset) if key.name.ends_with("_threads") => "8".to_owned(),
        (_, Value::Unset) if key.name.ends_with("_rate") => "\"512MiB\"".to_owned(),
        (_, Value::Unset) if key.name == "tls.credentials" => "\"node.pem\"".to_owned(),
        (_, Value::Unset) if key.name == "tls.client_ca" => "\"client-ca.crt\"".to_owned(),
        (_, Value::Unset) if key.name == "tls.issuer_token" => "\"issuer.token\"".to_owned(),
        (_, Value::Unset) if key.name.ends_with("peer") => "\"n1.example.org:7500\"".to_owned(),
        (_, Value::Unset) => "\"n1.example.org:7400\"".to_owned(),
        (_, value) => value.to_string(),
    }
}

fn comment(out: &mut String, text: &str) {
    for line in wrap(text, wrapping()) {
        let _ = writeln!(out, "# {line}");
    }
}

/// Renders the settings as a loadable file. `origin` appends each value's source; `diff_default`
/// omits default values.
pub(super) fn show<'a>(
    setting: impl Fn(&str) -> &'a Setting,
    memory_bytes: Option<u64>,
    origin: bool,
    diff_default: bool,
) -> String {
    let mut sections: Vec<String> = Vec::new();
    for (section, _) in SECTIONS {
        let keys = KEYS.iter().filter(|key| key.section() == *section);
        let lines: Vec<(String, String)> = keys
            .map(|key| (key, setting(key.name)))
            .filter(|(key, setting)| !diff_default || setting.value != key.default(memory_bytes))
            .map(|(key, setting)| (line(key, setting), setting.origin.to_string()))
            .collect();
        if lines.is_empty() {
            continue;
        }
        let width = lines.iter().map(|(line, _)| line.chars().count()).max().unwrap_or(0);
        let mut text = format!("[{section}]\n");
        for (line, from) in &lines {
            let _ = match origin {
                true => writeln!(text, "{line:width$}  # {from}"),
                false => writeln!(text, "{line}"),
            };
        }
        sections.push(text);
    }
    sections.join("\n")
}

fn line(key: &Key, setting: &Setting) -> String {
    match setting.value {
        Value::Unset => format!("#{} = ({})", key.short_name(), key.describe_default()),
        ref value => format!("{} = {value}", key.short_name()),
    }
}

/// Describes one key.
pub(super) fn explain(key: &Key) -> String {
    let mut out = format!("{}\n\n", key.name);
    for line in wrap(key.doc, wrapping()) {
        let _ = writeln!(out, "  {line}");
    }
    let set = example(key);
    let word = set.trim_matches(|char| "\"[]".contains(char));
    let _ = write!(
        out,
        "\n  is       {}\n  allowed  {}\n  default  {}\n\
         \n  in the file          [{}]\n                       {} = {set}\
         \n  in the environment   {}={word}\n  on the command line  --set {}={word}\n",
        key.kind.type_name(),
        key.kind.allowed(),
        key.describe_default(),
        key.section(),
        key.short_name(),
        key.env_name(),
        key.name,
    );
    out
}
