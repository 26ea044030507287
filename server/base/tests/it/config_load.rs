//! Tests the precedence of config sources and the errors for invalid settings. Users read these
//! messages, so they are golden.

use std::time::Duration;

use coracle_server_base::config::{
    AuditTarget, Code, Config, Flag, Origin, Problem, SourceFile, Sources,
};

const GIB: u64 = 1 << 30;

fn file(text: &str) -> Sources {
    let file = SourceFile { path: "coracle.toml".to_owned(), text: text.to_owned() };
    Sources { file: Some(file), ..Sources::default() }
}

fn env(name: &str, value: &str) -> Sources {
    Sources { env: [(name.to_owned(), value.to_owned())].into(), ..Sources::default() }
}

fn set(pairs: &[(&str, &str)]) -> Sources {
    let set = pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
    Sources { set: set.collect(), ..Sources::default() }
}

fn load(sources: &Sources) -> Config {
    match Config::load(sources) {
        Ok(config) => config,
        Err(problems) => panic!("{}", text(&problems)),
    }
}

fn problems(sources: &Sources) -> Vec<Problem> {
    let problems = Config::load(sources).expect_err("the settings are invalid");
    assert!(!problems.is_empty());
    problems
}

fn codes(sources: &Sources) -> Vec<Code> {
    problems(sources).iter().map(|problem| problem.code).collect()
}

fn text(problems: &[Problem]) -> String {
    problems.iter().map(|problem| format!("{problem}\n")).collect()
}

#[test]
fn without_any_source_the_defaults_hold() {
    let config = load(&Sources::default());
    assert_eq!(config.raft.heartbeat_interval, Duration::from_millis(100));
    assert_eq!(config.raft.election_timeout_min, Duration::from_millis(250));
    assert_eq!(config.raft.election_timeout_max, Duration::from_millis(500));
    assert_eq!(config.listen.client.to_string(), "127.0.0.1:7400");
    assert_eq!(config.node.data_dir.to_str(), Some("coracle-data"));
    assert!(config.cluster.join.is_empty() && config.listen.advertise_peer.is_none());
    assert!(!config.test.fault_injection && !config.test.in_memory && !config.listen.insecure);
    assert_eq!(config.observability.slow_request, Some(Duration::from_millis(250)));
    for key in Config::keys() {
        assert_eq!(config.origin(key), Some(&Origin::Default), "{key}");
    }
}

#[test]
fn budgets_follow_the_memory_of_the_machine() {
    let with = |memory_bytes| load(&Sources { memory_bytes, ..Sources::default() });
    assert_eq!(with(Some(10 * GIB)).storage.memory_budget, 4 * GIB);
    assert_eq!(with(Some(10 * GIB)).limits.request_bytes_in_flight, GIB);
    assert_eq!(with(None).storage.memory_budget, GIB / 2);
    assert_eq!(with(Some(128 << 20)).storage.memory_budget, 64 << 20, "the minimum");
    let memories = [Some(128 << 20), Some(GIB), Some(8 * GIB), None];
    assert_eq!(memories.map(|it| with(it).limits.connections), [1_000, 3_276, 20_000, 20_000]);
}

#[test]
fn flags_beat_set_beats_env_beats_file_beats_default() {
    let mut sources = file("[node]\nzone = \"file\"\n");
    let zone = |sources: &Sources| {
        let config = load(sources);
        (config.node.zone.clone(), config.origin("node.zone").expect("a key").to_string())
    };
    let pair = |value: &str, origin: &str| (value.to_owned(), origin.to_owned());
    assert_eq!(zone(&sources), pair("file", "coracle.toml:2:8"));
    sources.env.insert("CORACLE__NODE__ZONE".to_owned(), "env".to_owned());
    assert_eq!(zone(&sources), pair("env", "environment variable CORACLE__NODE__ZONE"));
    sources.set = vec![("node.zone".into(), "one".into()), ("node.zone".into(), "two".into())];
    assert_eq!(zone(&sources), pair("two", "flag --set node.zone"));
    sources.flags.push(Flag { flag: "--zone", key: "node.zone", value: "flag".to_owned() });
    assert_eq!(zone(&sources), pair("flag", "flag --zone"));
}

#[test]
fn every_value_type_parses_from_file_and_flags() {
    let from_file = load(&file(
        "[cluster]\njoin = [\"n1:7500\", \"[::1]:7501\"]\n[listen]\ninsecure = true\n\
         [limits]\nconnections = 10_000\n[storage]\ndisk_reserve_bytes = \"2GiB\"\n\
         [raft]\nelection_timeout_max = \"1s\"\n[observability]\nlog_format = \"json\"\n\
         slow_request = \"0ms\"\nlog_filter = \"info,coracle_raft=debug\"",
    ));
    let from_words = load(&set(&[
        ("cluster.join", "n1:7500, [::1]:7501"),
        ("listen.insecure", "true"),
        ("limits.connections", "10000"),
        ("storage.disk_reserve_bytes", "2048 MiB"),
        ("raft.election_timeout_max", "1000ms"),
        ("observability.log_format", "json"),
        ("observability.slow_request", "0s"),
        ("observability.log_filter", "info,coracle_raft=debug"),
    ]));
    assert_eq!(from_file.show(false, false), from_words.show(false, false));
    let joined: Vec<String> = from_file.cluster.join.iter().map(ToString::to_string).collect();
    assert_eq!(joined, ["n1:7500", "[::1]:7501"]);
    assert_eq!(from_file.cluster.join[1].host(), "::1");
    assert_eq!(from_file.storage.disk_reserve_bytes, 2 * GIB);
    assert_eq!(from_file.observability.slow_request, None);
    assert_eq!(from_file.limits.connections, 10_000);
}

#[test]
fn sizes_and_durations_have_the_spellings_of_flags() {
    let wanted = "[node]\nstop_delay = \"1500ms\"\n[storage]\nmemory_budget = \"1536MiB\"\n";
    let show = |sources| load(&sources).show(false, true);
    for (size, duration) in [("1610612736", "1s500ms"), ("\"1.5 GiB\"", "1.5 s")] {
        let text =
            format!("[node]\nstop_delay = {duration:?}\n[storage]\nmemory_budget = {size}\n");
        assert_eq!(show(file(&text)), show(file(wanted)));
    }
}

#[test]
fn a_bare_number_is_no_duration() {
    assert_eq!(
        text(&problems(&file("[raft]\nheartbeat_interval = 150\n"))),
        "error[UNIT]: raft.heartbeat_interval: 150 has no unit\n\
        \x20 --> coracle.toml:2:22\n\
        \x20  |\n\
        \x202 | heartbeat_interval = 150\n\
        \x20  |                      ^^^\n\
        \x20 allowed: a duration from 10ms to 10s\n\
        \x20 fix:     write a number and ms, s, m, h or d, for example \"80ms\"\n"
    );
    assert_eq!(codes(&env("CORACLE__STORAGE__LOG_SEGMENT_BYTES", "1.5")), [Code::Unit]);
    assert_eq!(codes(&set(&[("observability.slow_request", "0")])), [Code::Unit]);
}

#[test]
fn an_unknown_key_is_refused_with_a_suggestion() {
    assert_eq!(
        text(&problems(&file("[raft]\n# slow network\nheartbeat = \"150ms\"\n"))),
        "error[UNKNOWN_KEY]: there is no setting \"raft.heartbeat\"\n\
        \x20 --> coracle.toml:3:1\n\
        \x20  |\n\
        \x203 | heartbeat = \"150ms\"\n\
        \x20  | ^^^^^^^^^\n\
        \x20 allowed: in raft: heartbeat_interval, election_timeout_min, election_timeout_max, \
         round_trip, voter_round_trip\n\
        \x20 fix:     did you mean raft.heartbeat_interval?\n"
    );
    assert_eq!(
        text(&problems(&env("CORACLE__RAFT__HEARTBEAT_INTERVALL", "150ms"))),
        "error[UNKNOWN_KEY]: CORACLE__RAFT__HEARTBEAT_INTERVALL names no setting\n\
        \x20 --> environment variable CORACLE__RAFT__HEARTBEAT_INTERVALL\n\
        \x20 allowed: CORACLE__<SECTION>__<KEY> in capitals\n\
        \x20 fix:     did you mean CORACLE__RAFT__HEARTBEAT_INTERVAL?\n"
    );
    let fix = |sources: &Sources| problems(sources)[0].fix.clone();
    assert_eq!(fix(&file("[storge]\n")), "did you mean [storage]?");
    assert_eq!(fix(&set(&[("server.zone", "a")])), "did you mean node.zone?");
    assert_eq!(fix(&file("zone = \"a\"")), "did you mean node.zone?");
    assert_eq!(fix(&env("CORACLE__node__zone", "a")), "did you mean CORACLE__NODE__ZONE?");
}

#[test]
fn unrelated_environment_variables_are_ignored() {
    let mut sources = env("CORACLE_CONTEXT", "prod");
    sources.env.insert("CORACLE__".to_owned() + "X", String::new());
    assert_eq!(codes(&sources), [Code::UnknownKey]);
    sources.env.remove("CORACLE__X");
    sources.env.insert("CORACLEX__RAFT".to_owned(), String::new());
    load(&sources);
}

#[test]
fn toml_error_reports_its_location() {
    let found = problems(&file("[raft]\nheartbeat_interval = \n[node]\nzone = \"a\"\n"));
    assert_eq!(found[0].code, Code::Syntax);
    assert!(found[0].to_string().contains("coracle.toml:2:"), "{}", found[0]);
    assert_eq!(codes(&file("[node]\nzone = \"a\"\nzone = \"b\"\n")), [Code::Syntax], "twice");
    assert_eq!(codes(&file("raft = 3\n")), [Code::Type], "a section is not a value");
}

/// An operator should not need one restart per mistake.
#[test]
fn all_problems_are_reported_together() {
    let mut sources = file(
        "[node]\nzone = \"a b\"\n[raft]\nheartbeat_interval = \"1s\"\nelection_timeout_min = true\n",
    );
    sources.env.insert("CORACLE__LISTEN__CLIENT".to_owned(), "localhost:7400".to_owned());
    sources.set.push(("limits.connections".to_owned(), "3".to_owned()));
    let found = problems(&sources);
    let found: Vec<(Code, String)> =
        found.into_iter().map(|problem| (problem.code, problem.origin.to_string())).collect();
    let wanted = [
        (Code::Form, "coracle.toml:2:8"),
        (Code::Type, "coracle.toml:5:24"),
        (Code::Form, "environment variable CORACLE__LISTEN__CLIENT"),
        (Code::Range, "flag --set limits.connections"),
        // Cross-setting rules apply only to values that parsed.
        (Code::RaftTiming, "coracle.toml:4:22"),
    ];
    assert_eq!(found, wanted.map(|(code, origin)| (code, origin.to_owned())));
}

/// Key, value, error code, and a fragment of the suggested fix.
const INVALID_VALUES: &[(&str, &str, Code, &str)] = &[
    ("storage.memory_budget", "64 megs", Code::Form, "for example \"64MiB\""),
    ("storage.memory_budget", "99999999999TiB", Code::Form, "write a number"),
    ("storage.disk_reserve_bytes", "512", Code::Range, "write 64MiB"),
    ("storage.disk_reserve_bytes", "1B", Code::Range, "write 64MiB"),
    ("raft.heartbeat_interval", "150MS", Code::Form, "write a number and ms"),
    ("raft.heartbeat_interval", "", Code::Form, "for example \"80ms\""),
    ("raft.heartbeat_interval", "1h", Code::Range, "write 10s"),
    ("listen.client", ":7400", Code::Form, "write \"127.0.0.1:7400\""),
    ("listen.client", "n1.example.org:7400", Code::Form, "of an interface of this machine"),
    ("listen.advertise_peer", "n1", Code::Form, "write \"host:port\""),
    ("listen.advertise_peer", "::1:7500", Code::Form, "write \"host:port\""),
    ("cluster.join", "n1:7500,n2", Code::Form, "write \"host:port\""),
    ("cluster.join", "n1:0", Code::Form, "write \"host:port\""),
    ("listen.insecure", "yes", Code::Type, "write true or false"),
    ("limits.connections", "-1", Code::Type, "write a whole number"),
    ("observability.log_format", "jsn", Code::Form, "did you mean \"json\"?"),
    ("observability.log_filter", "inof", Code::Form, "did you mean \"info\"?"),
    ("observability.log_filter", "coracle_raft", Code::Form, "\"coracle_raft=debug\""),
    ("node.data_dir", " ", Code::Form, "name a directory"),
    ("tls.credentials", "", Code::Form, "name a file"),
    ("tls.node_name", "*.example.org", Code::Form, "without wildcard"),
    ("tls.node_name", "10.0.0.1", Code::Form, "without wildcard"),
    ("storage.forget_after", "59s", Code::Range, "write 1m"),
    ("storage.forget_after", "3651d", Code::Range, "write 3650d"),
    ("node.zone", "", Code::Form, "for example \"eu-1a\""),
];

#[test]
fn invalid_values_are_refused_with_a_fix() {
    for &(key, value, code, fix) in INVALID_VALUES {
        let found = problems(&set(&[(key, value)]));
        assert_eq!(found.len(), 1, "{key}={value}: {}", text(&found));
        let message = found[0].to_string();
        assert_eq!(found[0].code, code, "{message}");
        assert!(found[0].fix.contains(fix), "{message}");
        assert!(found[0].message.starts_with(key) && !found[0].allowed.is_empty(), "{message}");
    }
    let mixed = file("[cluster]\njoin = [\"n1:7500\", 7]\n");
    assert_eq!(codes(&mixed), [Code::Type]);
}

#[test]
fn raft_timeouts_must_be_consistent() {
    let found = problems(&set(&[("raft.heartbeat_interval", "120ms")]));
    assert_eq!(
        text(&found),
        "error[RAFT_TIMING]: raft.election_timeout_max (500ms) is less than 5 times \
         raft.heartbeat_interval (120ms)\n\
        \x20 --> flag --set raft.heartbeat_interval\n\
        \x20 allowed: a leader's lease must outlast several heartbeats\n\
        \x20 fix:     raise raft.election_timeout_max to \"600ms\", or lower \
         raft.heartbeat_interval to \"100ms\"\n"
    );
    let at_min = [("raft.election_timeout_min", "199ms")];
    assert_eq!(codes(&set(&at_min)), [Code::RaftTiming]);
    let no_spread = [("raft.election_timeout_min", "500ms")];
    assert_eq!(codes(&set(&no_spread)), [Code::RaftTiming]);
    load(&set(&[
        ("raft.heartbeat_interval", "200ms"),
        ("raft.election_timeout_min", "400ms"),
        ("raft.election_timeout_max", "1s"),
    ]));
}

#[test]
fn listeners_have_ports_of_their_own() {
    let found = problems(&set(&[("listen.http", "127.0.0.1:7400")]));
    assert_eq!(
        text(&found),
        "error[PORTS_CLASH]: listen.client (127.0.0.1:7400) and listen.http (127.0.0.1:7400) take \
         the same port\n\
        \x20 --> flag --set listen.http\n\
        \x20 allowed: each listener has a port of its own\n\
        \x20 fix:     give listen.http another port, or port 0 for any free one\n"
    );
    // The wildcard address includes loopback.
    let all = [("listen.http", "0.0.0.0:7400"), ("listen.insecure", "true")];
    assert_eq!(codes(&set(&all)), [Code::PortsClash]);
    load(&set(&[("listen.client", "127.0.0.1:0"), ("listen.peer", "127.0.0.1:0")]));
    load(&set(&[("listen.client", "127.0.0.2:7500")]));
}

#[test]
fn non_loopback_address_requires_credentials_or_insecure() {
    let outside = [("listen.client", "10.0.0.1:7400"), ("listen.http", "[fe80::1]:7600")];
    assert_eq!(codes(&set(&outside)), [Code::Insecure, Code::Insecure]);
    let found = problems(&set(&outside[..1]));
    assert_eq!(
        text(&found),
        "error[INSECURE]: listen.client (10.0.0.1:7400) is reachable from other machines, without \
         encryption\n\
        \x20 --> flag --set listen.client\n\
        \x20 allowed: loopback addresses (127.0.0.1, [::1]) without tls.credentials or \
         listen.insecure\n\
        \x20 fix:     run `coracle cert new HOST…`, then start with --credentials node.pem; or \
         start with --insecure where the whole network is trusted\n"
    );
    load(&set(&[outside[0], outside[1], ("tls.credentials", "node.pem")]));
    let mut sources = set(&outside);
    sources.flags.push(Flag { flag: "--insecure", key: "listen.insecure", value: "true".into() });
    load(&sources);
    load(&set(&[("listen.client", "[::1]:7400"), ("listen.peer", "127.9.9.9:7500")]));
}

#[test]
fn security_settings_parse() {
    let config = load(&Sources::default());
    assert_eq!((config.tls.credentials, config.tls.client_ca), (None, None));
    assert_eq!(config.tls.node_name, "node.coracle.internal");
    assert_eq!(config.observability.audit, AuditTarget::Log);
    assert_eq!(config.storage.forget_after, Duration::from_secs(30 * 86_400));
    let tls = [("tls.client_ca", "b"), ("tls.credentials", "a"), ("tls.node_name", "N.example")];
    let config = load(&set(&tls)).tls;
    assert_eq!((config.credentials, config.client_ca), (Some("a".into()), Some("b".into())));
    assert_eq!(config.node_name, "n.example");
    assert_eq!(codes(&set(&tls[..1])), [Code::Credentials]);
    let audit = |text| load(&set(&[("observability.audit", text)])).observability.audit;
    assert_eq!(audit("off"), AuditTarget::Off);
    assert_eq!(audit("./off"), AuditTarget::File("./off".into()));
}

#[test]
fn pem_text_in_place_of_a_path_is_not_quoted() {
    let pem = "-----BEGIN PRIVATE KEY-----\ns3cret\n-----END PRIVATE KEY-----\n";
    let in_file = file(&format!("[tls]\ncredentials = {pem:?}\n"));
    for sources in [set(&[("tls.credentials", pem)]), in_file] {
        let message = text(&problems(&sources));
        assert!(message.contains("not a path") && !message.contains("s3cret"), "{message}");
    }
}

#[test]
fn advertised_address_must_be_dialable() {
    let all = ("listen.peer", "0.0.0.0:7500");
    let insecure = ("listen.insecure", "true");
    assert_eq!(codes(&set(&[all, insecure])), [Code::Advertise]);
    let wildcard = ("listen.advertise_peer", "0.0.0.0:7500");
    assert_eq!(codes(&set(&[wildcard])), [Code::Advertise]);
    assert_eq!(codes(&set(&[("listen.advertise_client", "[::]:7400")])), [Code::Advertise]);
    let config = load(&set(&[all, insecure, ("listen.advertise_peer", "n1.example.org:17500")]));
    let bound = "0.0.0.0:7500".parse().expect("an address");
    assert_eq!(config.listen.peer_address(bound).to_string(), "n1.example.org:17500");
    let free = "127.0.0.1:40123".parse().expect("an address");
    assert_eq!(config.listen.client_address(free).to_string(), "127.0.0.1:40123");
}

#[test]
fn budgets_must_fit_memory_and_log() {
    let mut sources = set(&[("storage.memory_budget", "3GiB")]);
    sources.memory_bytes = Some(4 * GIB);
    let found = problems(&sources);
    assert_eq!(found[0].code, Code::Memory);
    assert!(found[0].fix.contains("lower storage.memory_budget to \"245"), "{}", found[0]);
    sources.memory_bytes = None;
    load(&sources);
    assert_eq!(codes(&set(&[("storage.log_segment_bytes", "512MiB")])), [Code::LogSizes]);
}

#[test]
fn disk_reserve_is_at_least_two_log_segments() {
    let reserve = |reserve| {
        let sizes = set(&[
            ("storage.log_segment_bytes", "256MiB"),
            ("storage.log_bytes_target", "1GiB"),
            ("storage.disk_reserve_bytes", reserve),
        ]);
        load(&sizes).storage.disk_reserve_bytes >> 20
    };
    // The first release accepted these sizes, so they must still work.
    assert_eq!([reserve("64MiB"), reserve("256MiB"), reserve("1GiB")], [512, 512, 1024]);
}

#[test]
fn backup_lists_come_from_the_file_or_from_text_with_commas() {
    let backup = load(&Sources::default()).backup;
    assert!(backup.allow.is_empty() && backup.keys.is_empty());
    assert_eq!(backup.rate, 64 << 20);
    let in_file = file("[backup]\nallow = [\"s3://bucket/prod\", \"file:///mnt/b\"]\n");
    let in_env = env("CORACLE__BACKUP__ALLOW", "s3://bucket/prod, /mnt/b");
    let shown = file(&load(&in_env).show(false, true));
    for sources in [in_file, in_env, shown] {
        let allow: Vec<_> = load(&sources).backup.allow.iter().map(ToString::to_string).collect();
        assert_eq!(allow, ["s3://bucket/prod", "/mnt/b"]);
    }
    let keys = load(&set(&[("backup.keys", "new.key,old.key")])).backup.keys;
    assert_eq!(keys, ["new.key", "old.key"].map(std::path::PathBuf::from));
    assert_eq!(codes(&set(&[("backup.allow", "relative/path")])), [Code::Form]);
    let backup = load(&set(&[("backup.read", "s3://bucket/prod")])).backup;
    assert_eq!((backup.read.len(), backup.allow.len()), (1, 0));
    assert_eq!(codes(&file("[backup]\nkeys = [1]\n")), [Code::Type]);
}

#[test]
fn secrets_in_backup_settings_are_not_repeated() {
    let secret = "5e".repeat(32);
    for line in [format!("allow = [\"s3://me:{secret}@bucket\"]"), format!("keys = \"{secret}\"")] {
        let shown = text(&problems(&file(&format!("[backup]\n{line}\n"))));
        assert!(!shown.contains(&secret), "{shown}");
    }
}

#[test]
fn environment_of_a_pod_is_accepted() {
    let mut sources = env("CORACLE__NODE__ZONE", "");
    for (name, value) in [
        ("CORACLE_SERVICE_HOST", "10.96.0.7"),
        ("CORACLE_PORT", "tcp://10.96.0.7:7400"),
        ("CORACLE_PORT_7400_TCP_ADDR", "10.96.0.7"),
    ] {
        sources.env.insert(name.to_owned(), value.to_owned());
    }
    assert_eq!(load(&sources).node.zone, "default");
    sources.file = file("[node]\nzone = \"a\"\n").file;
    assert_eq!(load(&sources).node.zone, "a");
    assert_eq!(codes(&env("CORACLE__TLS__CREDENTIALS", "")), [Code::Form]);
}

#[test]
fn automatic_init_needs_enough_seeds() {
    let with = |expect, join| set(&[("cluster.bootstrap_expect", expect), ("cluster.join", join)]);
    for (expect, join) in [("0", "a:1,a:1"), ("1", ""), ("2", "a:1,b:1"), ("9", "a:1,b:1,c:1")] {
        assert_eq!(load(&with(expect, join)).cluster.bootstrap_expect.to_string(), expect);
    }
    for (expect, join) in [("2", ""), ("9", "a:1,b:1"), ("2", "a:1,b:1,a:1")] {
        assert_eq!(codes(&with(expect, join)), [Code::Bootstrap], "{expect} with {join}");
    }
    let message = problems(&with("3", "all:7500")).remove(0).message;
    assert_eq!(message, "cluster.bootstrap_expect (3) needs 3 seeds, but cluster.join lists 1");
}

#[test]
fn a_region_alone_changes_no_timeout() {
    let raft = Config::load(&set(&[("node.region", "fra")])).expect("valid").raft;
    let timeouts = [raft.heartbeat_interval, raft.election_timeout_min, raft.election_timeout_max];
    assert_eq!(timeouts.map(|timeout| timeout.as_millis()), [100, 250, 500]);
    assert!(raft.round_trip.is_zero());
}

#[test]
fn the_round_trip_lengthens_the_raft_timeouts() {
    let raft = Config::load(&set(&[("raft.round_trip", "250ms")])).expect("valid").raft;
    let timeouts = [raft.heartbeat_interval, raft.election_timeout_min, raft.election_timeout_max];
    assert_eq!(timeouts.map(|timeout| timeout.as_millis()), [400, 1_000, 2_000]);
    assert_eq!(problems(&set(&[("raft.round_trip", "401ms")]))[0].code, Code::Range);
}

#[test]
fn the_voter_round_trip_replaces_the_round_trip_in_the_raft_timeouts() {
    let far = ("raft.round_trip", "250ms");
    let reported = |config: &Config| {
        config.shared().find(|(name, _)| *name == "raft.voter_round_trip").map(|(_, value)| value)
    };
    let unset = Config::load(&set(&[far])).expect("valid");
    assert_eq!((unset.raft.voter_round_trip.as_millis(), reported(&unset)), (250, None));
    for (value, expected) in
        [("0ms", [100, 250, 500]), ("10ms", [112, 280, 560]), ("250ms", [400, 1_000, 2_000])]
    {
        let config = Config::load(&set(&[far, ("raft.voter_round_trip", value)])).expect("valid");
        let raft = &config.raft;
        let timeouts =
            [raft.heartbeat_interval, raft.election_timeout_min, raft.election_timeout_max];
        assert_eq!(timeouts.map(|timeout| timeout.as_millis()), expected);
        assert_eq!(raft.round_trip.as_millis(), 250);
        assert_eq!(reported(&config).as_deref(), Some(value));
    }
}

#[test]
fn a_voter_round_trip_above_the_round_trip_is_refused() {
    let voters = ("raft.voter_round_trip", "101ms");
    assert_eq!(codes(&set(&[voters])), [Code::RaftTiming]);
    assert_eq!(
        problems(&set(&[("raft.round_trip", "100ms"), voters]))[0].fix,
        "raise raft.round_trip to \"101ms\", or lower raft.voter_round_trip to \"100ms\""
    );
}

#[test]
fn background_work_follows_the_cores_unless_it_is_set() {
    let pace = |settings: &[(&str, &str)], cores: u64| {
        let pace = load(&set(settings)).pace(cores * 1_000);
        let rates = [pace.compaction_rate, pace.snapshot_rate, pace.compare_rate];
        (pace.blocking_jobs, pace.compaction_threads, rates.map(|rate| rate >> 20))
    };
    for unknown_or_small in [0, 1, 2, 4] {
        assert_eq!(pace(&[], unknown_or_small), (32, 4, [256, 64, 64]));
    }
    assert_eq!(pace(&[], 16), (64, 16, [1_024, 256, 256]));
    assert_eq!(pace(&[], 192), (128, 32, [2_048, 512, 512]));
    assert_eq!(pace(&[("backup.rate", "64MiB")], 16).2, [1_024, 256, 64]);
    let all = [
        ("storage.compaction_threads", "2"),
        ("storage.compaction_rate", "1MiB"),
        ("storage.snapshot_rate", "2MiB"),
        ("storage.compare_rate", "3MiB"),
        ("backup.rate", "4MiB"),
    ];
    assert_eq!(pace(&all, 16), (64, 2, [1, 2, 3]));
}

#[test]
fn a_key_in_place_of_its_path_is_not_repeated() {
    let base64 = "q83vEjRWeJCrze8SNFZ4kKvN7xI0VniQq83vEjRWeJA";
    for key in [format!("{base64}="), format!("\"{base64}\"\r"), format!("{}=", "w".repeat(43))] {
        for name in ["CORACLE__STORAGE__KEYS", "CORACLE__BACKUP__KEYS"] {
            let found = problems(&env(name, &key));
            assert!(found[0].code == Code::Credentials && !text(&found).contains(&key[1..40]));
        }
    }
    // These have the lengths of a raw key and of one in base64.
    for path in ["/RUN/SECRETS/CORACLE/STORAGE/KEY", "/run/secrets/coracle/production/storagekeys"]
    {
        load(&env("CORACLE__STORAGE__KEYS", path));
    }
}

fn doubts(sources: &Sources) -> Vec<String> {
    load(sources).doubts().map(|it| format!("{} ({}): {}", it.message, it.origin, it.fix)).collect()
}

#[test]
fn paths_that_another_tool_was_to_rewrite_are_doubted() {
    let meant = ["~/a", "$HOME/a", "/a/${B}", "/a/$(POD)", "%h/a", "/{{ a }}", "\"/a\"", "'/a'"];
    for path in meant.into_iter().chain(["/a\r", " /a", "C:\temp", "/caf\u{fffd}"]) {
        for key in ["node.data_dir", "observability.audit"] {
            let found = doubts(&set(&[(key, path)]));
            assert!(found.len() == 1 && found[0].starts_with(key), "{path:?}: {found:?}");
        }
    }
    assert_eq!(doubts(&set(&[("storage.keys", "/a,~/b"), ("backup.allow", "/mnt/$B")])).len(), 2);
    for path in ["./~", "/a~b", "/my data", "/mnt/c$/a", "/it's/a", "/100%/a", "data"] {
        assert_eq!(doubts(&set(&[("node.data_dir", path)])), [""; 0]);
    }
    let overridden = set(&[("node.data_dir", "~/a"), ("node.data_dir", "/a")]);
    assert_eq!(doubts(&overridden), [""; 0]);
}

#[test]
fn an_empty_variable_is_doubted_only_if_it_hides_a_list() {
    let mut sources = env("CORACLE__STORAGE__KEYS", "");
    assert_eq!(doubts(&sources), [""; 0]);
    sources.file = file("[storage]\nkeys = [\"/key\"]\n").file;
    assert!(doubts(&sources)[0].starts_with("storage.keys: is empty, and hides the list"));
    sources.set = set(&[("storage.keys", "")]).set;
    assert_eq!(doubts(&sources), [""; 0], "a flag is deliberate");
}
