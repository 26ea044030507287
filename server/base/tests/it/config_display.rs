//! Tests how settings are displayed: the sample file, `config show` and `config explain`.

use std::path::Path;

use coracle_server_base::config::{Config, SourceFile, Sources, split_set};

use crate::generated::expect_generated;

fn load(text: &str) -> Config {
    let file = SourceFile { path: "a.toml".to_owned(), text: text.to_owned() };
    let sources = Sources { file: Some(file), ..Sources::default() };
    Config::load(&sources).expect("a valid file")
}

#[test]
fn the_generated_sample_is_the_one_in_docs() {
    expect_generated(Path::new("docs/coracle.toml"), &Config::sample());
}

#[test]
fn unedited_sample_changes_no_default() {
    assert_eq!(load(&Config::sample()).show(false, true), "");
}

/// Every key of the sample parses when uncommented, and equals its default unless that depends on
/// the machine.
#[test]
fn every_key_of_the_sample_can_be_switched_on() {
    let mut keys = 0;
    let text: String = Config::sample()
        .lines()
        .map(|line| match line.strip_prefix('#').filter(|rest| !rest.starts_with([' ', '#'])) {
            Some(key) if !key.is_empty() => {
                keys += 1;
                format!("{key}\n")
            }
            _ => format!("{line}\n"),
        })
        .collect();
    assert_eq!(keys, Config::keys().filter(|key| !key.starts_with("test.")).count());
    assert_eq!(
        load(&text).show(false, true),
        "[node]\nregion = \"fra\"\nslot = 0\n\
         \n[listen]\nadvertise_client = \"n1.example.org:7400\"\nadvertise_peer = \"n1.example.org:7500\"\n\
         \n[tls]\ncredentials = \"node.pem\"\nclient_ca = \"client-ca.crt\"\n\
         issuer_token = \"issuer.token\"\n\
         \n[raft]\nvoter_round_trip = \"0ms\"\n\
         \n[storage]\nmemory_budget = \"6553MiB\"\ncompaction_threads = 8\n\
         compaction_rate = \"512MiB\"\nsnapshot_rate = \"512MiB\"\ncompare_rate = \"512MiB\"\n\
         \n[limits]\nrequest_bytes_in_flight = \"1638MiB\"\n"
    );
}

#[test]
fn settings_for_tests_are_hidden_and_work() {
    let text = "[test]\nin_memory = true\n";
    assert!(!Config::sample().contains("[test]"));
    assert_eq!(load(text).show(false, true), text);
}

#[test]
fn show_output_round_trips() {
    let config = load(
        "[node]\nzone = \"a\"\ndata_dir = 'C:\\odd \"name\"'\n[cluster]\njoin = [\"n1:7500\"]\n\
         [raft]\nelection_timeout_max = \"90s\"\n[storage]\ndisk_reserve_bytes = \"1025MiB\"\n",
    );
    for origin in [false, true] {
        let shown = config.show(origin, false);
        assert_eq!(load(&shown).show(false, false), config.show(false, false), "{shown}");
    }
}

#[test]
fn show_prints_origins_and_omits_defaults() {
    let file = SourceFile {
        path: "a.toml".to_owned(),
        text: "[node]\nzone = \"default\"\n[raft]\nelection_timeout_max = \"1s\"\n".to_owned(),
    };
    let env = [("CORACLE__RAFT__HEARTBEAT_INTERVAL".to_owned(), "120ms".to_owned())];
    let sources = Sources { file: Some(file), env: env.into(), ..Sources::default() };
    let config = Config::load(&sources).expect("right");
    assert_eq!(
        config.show(true, true),
        "[raft]\n\
         heartbeat_interval = \"120ms\"  # environment variable CORACLE__RAFT__HEARTBEAT_INTERVAL\n\
         election_timeout_max = \"1s\"   # a.toml:4:24\n"
    );
}

#[test]
fn explain_describes_a_key() {
    assert_eq!(
        Config::explain("raft.heartbeat_interval").expect("a key"),
        "raft.heartbeat_interval\n\
         \n\
        \x20 Interval between a leader's heartbeats. For distant nodes, set raft.round_trip \
         instead.\n\
         \n\
        \x20 is       a duration\n\
        \x20 allowed  a duration from 10ms to 10s\n\
        \x20 default  \"100ms\"\n\
         \n\
        \x20 in the file          [raft]\n\
        \x20                      heartbeat_interval = \"100ms\"\n\
        \x20 in the environment   CORACLE__RAFT__HEARTBEAT_INTERVAL=100ms\n\
        \x20 on the command line  --set raft.heartbeat_interval=100ms\n"
    );
    for key in Config::keys() {
        assert!(Config::explain(key).expect("a key").contains(key));
    }
    let problem = Config::explain("raft.hartbeat_interval").expect_err("an unknown key");
    assert_eq!(problem.fix, "did you mean raft.heartbeat_interval?");
}

#[test]
fn set_splits_at_the_first_equals_sign() {
    let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
    assert_eq!(split_set("a.b=c=d"), Ok(pair("a.b", "c=d")));
    assert_eq!(split_set("a.b = c"), Ok(pair("a.b", "c")));
    assert!(split_set("a.b").expect_err("no equals sign").fix.contains("--set"));
}
