//! Derives the settings of `coracle server --dev`: one node that initializes itself.
//!
//! Its data is in a folder of its own inside the data directory. So it never opens the directory of
//! a real node, and a real node refuses its directory as not empty.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use coracle_cli_base::args::Settings;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::settings::load;
use coracle_server_base::config::{Config, Origin};
use coracle_server_base::identity::IDENTITY;

/// Limit of the init, which takes less than a second. Beyond it the node exits, and its next start
/// resumes the init.
pub(super) const INIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The node's folder in the data directory.
const FOLDER: &str = "dev-node";

/// A listener on any free port.
const ANY_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// The settings that only a real cluster has.
const CLUSTER_SETTINGS: [&str; 4] =
    ["cluster.join", "cluster.bootstrap_expect", "listen.advertise_peer", "tls.credentials"];

/// Loads the settings. Refuses those of a real cluster, and a directory that holds anything else.
pub(super) fn settings(given: &Settings) -> Result<Config, Failure> {
    if given.config.is_some() {
        return Err(refusal("a file of settings (--config or CORACLE_CONFIG)"));
    }
    // These come first, so that the user's replace them. They do replace the image's variables.
    let with = |defaults: &[String]| Settings {
        set: [&[format!("listen.peer={ANY_PORT}")], defaults, &given.set].concat(),
        ..given.clone()
    };
    // The first reading only learns what was asked for, so it must accept any listener.
    let lenient = ["listen.advertise_client=127.0.0.1:1".to_owned()];
    let asked = load(&Settings { insecure: true, ..with(&lenient) }, None)?;
    let is_default = |key: &str| asked.origin(key) == Some(&Origin::Default);
    if let Some(key) = CLUSTER_SETTINGS.into_iter().find(|key| !is_default(key)) {
        return Err(refusal(key));
    }
    if asked.listen.peer != ANY_PORT {
        return Err(refusal("listen.peer"));
    }
    check_directory(&asked.node.data_dir)?;

    let (client, mut defaults) = (asked.listen.client, Vec::new());
    if is_default("listen.http") && !is_default("listen.client") {
        // One flag then suffices for a second node on this machine.
        defaults.push(format!("listen.http={ANY_PORT}"));
    }
    if is_default("observability.log_format") {
        defaults.push("observability.log_format=text".to_owned());
    }
    if is_default("observability.log_filter") {
        defaults.push("observability.log_filter=warn".to_owned());
    }
    let is_advertised = std::env::var_os("CORACLE__LISTEN__ADVERTISE_CLIENT").is_some();
    if client.ip().is_unspecified() && client.port() != 0 && !is_advertised {
        // That is right behind a port that is published under its own number. Any other client
        // finds no node of this cluster there, and goes on through its seed.
        defaults.push(format!("listen.advertise_client={}", on_loopback(client)));
    }
    let data_dir = Some(asked.node.data_dir.join(FOLDER).display().to_string());
    let is_open = [client, asked.listen.http].iter().any(|it| !it.ip().is_loopback());
    // The flag would override the user's own value, under which such a listener may be refused.
    let is_decided = std::env::var_os("CORACLE__LISTEN__INSECURE").is_some()
        || given.set.iter().any(|it| it.trim_start().starts_with("listen.insecure"));
    let insecure = is_open && (given.insecure || !is_decided);
    load(&Settings { data_dir, insecure, ..with(&defaults) }, None)
}

fn refusal(what: &str) -> Failure {
    Failure::usage(format!("--dev runs one node alone and without TLS, so it does not take {what}"))
        .next("remove that, or leave out --dev to run a node of a real cluster")
}

fn on_loopback(address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V4(_) => (Ipv4Addr::LOCALHOST, address.port()).into(),
        SocketAddr::V6(_) => (Ipv6Addr::LOCALHOST, address.port()).into(),
    }
}

/// Refuses a directory that is neither empty nor that of an earlier `--dev`. The node reports one
/// that cannot be read.
fn check_directory(dir: &Path) -> Result<(), Failure> {
    let mut entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let why = if dir.join(IDENTITY).exists() {
        "belongs to a node of a cluster"
    } else if !dir.join(FOLDER).exists() && entries.any(|it| it.file_name() != "lost+found") {
        "is not empty"
    } else {
        return Ok(());
    };
    let what = format!("{} {why}, so --dev does not use it", dir.display());
    Err(Failure::new(Exit::Precondition, what).next("choose another directory with --data-dir"))
}

/// Names the bound addresses if other machines can reach one. The advertised one hides that.
pub(super) fn exposure(config: &Config) -> Option<String> {
    let (client, http) = (config.listen.client, config.listen.http);
    [client, http].iter().any(|it| !it.ip().is_loopback()).then(|| {
        format!(
            "open to other machines, without encryption or authentication: listening at {client} \
             for clients and at {http} for http"
        )
    })
}

/// Says how to connect to the node, which advertises `address`.
pub(super) fn greeting(address: &str) -> String {
    format!(
        "  ready: one node for development, which keeps one copy of the data\n  \
         clients connect to:  {address}\n  \
         try:                 coracle put greeting hello --endpoints {address}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_listener_that_was_asked_for_leaves_loopback() {
        let dir = tempfile::tempdir().unwrap();
        let listeners = |listen: Option<&str>| {
            let (data_dir, listen) =
                (dir.path().to_str().map(str::to_owned), listen.map(Into::into));
            let listen =
                settings(&Settings { data_dir, listen, ..Settings::default() }).unwrap().listen;
            assert!(listen.peer.ip().is_loopback() && listen.http.ip().is_loopback());
            (
                listen.client.to_string(),
                listen.client_address(listen.client).to_string(),
                listen.insecure,
            )
        };
        assert_eq!(listeners(None), ("127.0.0.1:7400".into(), "127.0.0.1:7400".into(), false));
        let everywhere = ("0.0.0.0:7411".into(), "127.0.0.1:7411".into(), true);
        assert_eq!(listeners(Some("0.0.0.0:7411")), everywhere);
    }

    #[test]
    fn an_open_listener_is_named_and_overrides_no_setting() {
        let dir = tempfile::tempdir().unwrap();
        let open_with = |set: &str| {
            let data_dir = dir.path().to_str().map(str::to_owned);
            let (listen, set) = (Some("0.0.0.0:7411".to_owned()), vec![set.to_owned()]);
            settings(&Settings { data_dir, listen, set, ..Settings::default() })
        };
        assert!(open_with("listen.insecure=false").is_err());
        let warning = exposure(&open_with("listen.insecure=true").unwrap()).unwrap();
        assert!(warning.contains("0.0.0.0:7411"), "{warning}");
    }
}
