//! Implements `coracle config`, which inspects server settings without starting a server.

use coracle_cli_base::args::Config;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::Output;
use coracle_cli_base::settings::load;
use coracle_server_base::config::Config as ServerConfig;

/// Runs a `config` subcommand.
pub fn run(command: Config, output: &Output) -> Result<(), Failure> {
    match command {
        Config::Check { file, settings } => {
            if file.is_some() && settings.config.is_some() && file != settings.config {
                return Err(Failure::usage(
                    "FILE and --config specify different files: pass only one",
                ));
            }
            load(&settings, file.as_deref())?;
            output.line("the settings are valid")
        }
        Config::Show { origin, diff_default, settings } => {
            let config = load(&settings, None)?;
            output.data(config.show(origin, diff_default).as_bytes())
        }
        Config::Explain { key } => match ServerConfig::explain(&key) {
            Ok(text) => output.data(text.as_bytes()),
            Err(mut problem) => {
                let suggestion = closest_setting(&key, ServerConfig::keys());
                if let Some(suggestion) =
                    suggestion.filter(|_| ServerConfig::nearest_key(&key).is_none())
                {
                    problem.fix = format!("did you mean {suggestion}?");
                }
                Err(Failure::usage(problem.to_string()))
            }
        },
        Config::Init => output.data(ServerConfig::sample().as_bytes()),
    }
}

/// Finds the setting that starts with `typed`, allowing one typo per six characters.
fn closest_setting<'a>(typed: &str, keys: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    // A bare section name would match all of its settings.
    typed.split_once('.').filter(|(_, name)| !name.is_empty())?;
    let distances = keys.map(|key| (prefix_distance(typed, key), key));
    let nearest = distances.min_by_key(|(distance, _)| *distance);
    nearest.filter(|(distance, _)| *distance <= typed.len() / 6).map(|(_, key)| key)
}

/// Returns the smallest Levenshtein distance between `typed` and any prefix of `key`.
fn prefix_distance(typed: &str, key: &str) -> usize {
    let prefixes = (0..=key.len()).filter_map(|end| key.get(..end));
    prefixes.map(|prefix| strsim::levenshtein(typed, prefix)).min().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistyped_prefix_finds_its_setting() {
        let keys = ["raft.heartbeat_interval", "raft.election_timeout", "listen.client"];
        let find = |typed| closest_setting(typed, keys.into_iter());
        assert_eq!(find("raft.hearbeat"), Some("raft.heartbeat_interval"));
        assert_eq!(find("raft.heartbeat_intervall"), Some("raft.heartbeat_interval"));
        assert_eq!(find("raft.elction"), Some("raft.election_timeout"));
        assert_eq!(find("quota.bytes"), None);
        assert_eq!(find("raft."), None);
    }
}
