//! Loads a node's settings from flags, environment and file.

use std::path::Path;

use coracle_server_base::config::{Config, Flag, SourceFile, Sources, split_set};

use crate::args::Settings;
use crate::failure::{Exit, Failure};

/// Loads and validates the settings, reporting all problems together. `file` overrides `--config`.
pub fn load(settings: &Settings, file: Option<&Path>) -> Result<Config, Failure> {
    let path = file.or(settings.config.as_deref());
    let file = path.map(read).transpose()?;
    let (set, malformed): (Vec<_>, Vec<_>) =
        settings.set.iter().map(|text| split_set(text)).partition(Result::is_ok);
    let sources = Sources {
        file,
        env: std::env::vars_os()
            .filter_map(|(name, value)| {
                Some((name.into_string().ok()?, value.to_string_lossy().into_owned()))
            })
            .collect(),
        set: set.into_iter().flatten().collect(),
        flags: flags(settings),
        memory_bytes: coracle_server_base::config::machine_memory_bytes(),
    };
    let mut problems: Vec<String> =
        malformed.into_iter().filter_map(Result::err).map(|problem| problem.to_string()).collect();
    match Config::load(&sources) {
        Ok(config) => {
            problems.extend(config.doubts().map(ToString::to_string));
            if problems.is_empty() { Ok(config) } else { Err(invalid_settings(&problems)) }
        }
        Err(errors) => {
            problems.extend(errors.iter().map(ToString::to_string));
            Err(invalid_settings(&problems))
        }
    }
}

fn invalid_settings(problems: &[String]) -> Failure {
    let count = match problems.len() {
        1 => "a problem".to_owned(),
        many => format!("{many} problems"),
    };
    let text = format!("the settings have {count}\n\n{}\n", problems.join("\n\n"));
    Failure::new(Exit::Failed, text).next("coracle config explain KEY")
}

fn read(path: &Path) -> Result<SourceFile, Failure> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| Failure::io("read the settings in", path, &error))?;
    Ok(SourceFile { path: path.display().to_string(), text })
}

fn flags(settings: &Settings) -> Vec<Flag> {
    let credentials = settings.credentials.as_ref().map(|path| path.display().to_string());
    let named = [
        ("--data-dir", "node.data_dir", &settings.data_dir),
        ("--zone", "node.zone", &settings.zone),
        ("--region", "node.region", &settings.region),
        ("--listen", "listen.client", &settings.listen),
        ("--peer-listen", "listen.peer", &settings.peer_listen),
        ("--http-listen", "listen.http", &settings.http_listen),
        ("--advertise", "listen.advertise_client", &settings.advertise),
        ("--peer-advertise", "listen.advertise_peer", &settings.peer_advertise),
        ("--join", "cluster.join", &settings.join),
        ("--credentials", "tls.credentials", &credentials),
        ("--node-name", "tls.node_name", &settings.node_name),
        ("--round-trip", "raft.round_trip", &settings.round_trip),
        ("--voter-round-trip", "raft.voter_round_trip", &settings.voter_round_trip),
        ("--log-format", "observability.log_format", &settings.log_format),
        ("--log", "observability.log_filter", &settings.log),
    ];
    let given = named
        .into_iter()
        .filter_map(|(flag, key, value)| Some(Flag { flag, key, value: value.clone()? }));
    let insecure = settings.insecure.then(|| Flag {
        flag: "--insecure",
        key: "listen.insecure",
        value: "true".to_owned(),
    });
    given.chain(insecure).collect()
}
