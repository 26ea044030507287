//! Tests that wrong settings, options and controls fail early, and that right ones take effect.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::process::{Command, Stdio};
use std::time::Duration;

use coracle_bridge::{
    Action, Call, Condition, Consistency, DeleteMode, DeleteRange, Engine, Failure, FieldValue,
    Handle, Kind, Operation, Query, ReadOptions, Scan, Secret, Settings, Version, options,
};

use crate::harness::{Caller, bytes, eventually, failure_of, get, operation, start};

/// Returns a listener that never answers, and settings with it as the seed.
fn listen() -> (TcpListener, Settings) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    listener.set_nonblocking(true).expect("a socket");
    let seeds = format!("coracle://{}/", listener.local_addr().expect("an address"));
    (listener, Settings { seeds, ..Settings::default() })
}

/// Accepts a connection and returns its first three bytes.
fn greeting(listener: &TcpListener) -> [u8; 3] {
    let mut first = [0; 3];
    eventually("a connection arrives", || {
        listener.accept().is_ok_and(|(mut stream, _): (TcpStream, _)| {
            stream.set_nonblocking(false).and_then(|()| stream.read_exact(&mut first)).is_ok()
        })
    });
    first
}

fn authority() -> String {
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.self_signed(&rcgen::KeyPair::generate().expect("a key")).expect("a CA").pem()
}

#[track_caller]
fn assert_invalid<T>(result: Result<T, Failure>, text: &str) {
    let failure = result.err().unwrap_or_else(|| panic!("accepted; expected {text:?}"));
    assert!(failure.kind == "InvalidArgument" && failure.message.contains(text), "{failure:?}");
}

#[test]
fn wrong_settings_fail_when_the_client_is_created() {
    let ((_listener, valid), directory) = (listen(), tempfile::tempdir().unwrap());
    let refuses = |text, change: &dyn Fn(&mut Settings)| {
        let mut settings = valid.clone();
        change(&mut settings);
        assert!(!format!("{settings:?}").contains("s3cret"));
        assert_invalid(Handle::new(&Engine::new(), settings), text);
    };
    let secret = || Some(Secret::Text("s3cret".to_owned()));
    let absent = directory.path().join("absent.pem");
    refuses("no seeds", &|it| it.seeds.clear());
    refuses("not host:port", &|it| it.seeds = "no port".to_owned());
    refuses("operation_timeout is zero", &|it| it.operation_timeout = Some(Duration::ZERO));
    refuses("attempt_timeout is zero", &|it| it.attempt_timeout = Some(Duration::ZERO));
    refuses("connect_timeout is zero", &|it| it.connect_timeout = Some(Duration::ZERO));
    refuses("idle timeout is zero", &|it| it.idle_timeout = Some(Duration::ZERO));
    refuses("must be 1 to", &|it| it.max_in_flight_per_node = Some(0));
    refuses("visible ASCII", &|it| it.name = Some("\n".to_owned()));
    refuses("never sent in plain text", &|it| it.token = secret());
    refuses("only to TLS", &|it| it.node_name = Some("node".to_owned()));
    refuses("no PEM certificate", &|it| it.credentials = secret());
    refuses("absent.pem", &|it| it.credentials = Some(Secret::Path(absent.clone())));
}

#[test]
fn contradictory_options_are_refused_at_submission() {
    let (_engine, cluster, kv) = start(Settings::default());
    let refuses = |text, kind| assert_invalid(kv.submit(Call::new(kind)), text);
    let read = |consistency, at, after_write| {
        Kind::Get(bytes("k"), ReadOptions { consistency, at, after_write, any_replica: false })
    };
    let count = |ttl, keep_ttl| {
        operation("k", Action::Increment { by: 1, ttl, keep_ttl, bounds: [None; 2] })
    };
    refuses("at a version", read(Some(Consistency::Any), Some(Version(1)), None));
    refuses("at a version", read(None, Some(Version(1)), Some(String::new())));
    refuses("no consistency level", read(Some(Consistency::Any), None, Some(String::new())));
    refuses("ttl is zero", Kind::Batch(vec![count(Some(Duration::ZERO), true)]));
    refuses("both set a TTL", Kind::Write(count(Some(Duration::MAX), false)));
    let until =
        |at_ms, ttl| Kind::Write(Operation { expires_at_ms: Some(at_ms), ..count(ttl, true) });
    refuses("expiry is zero", until(0, None));
    refuses("a time of expiry exclude", until(1, Some(Duration::MAX)));
    let bound = Some(FieldValue::Bool(true));
    let query = Some(Box::new(Query { lt: bound.clone(), lte: bound, ..Query::default() }));
    refuses("lt and lte", Kind::List(Scan { query, ..Scan::default() }, None, Default::default()));
    refuses("needs a condition", Kind::Write(operation("k", Action::Check)));
    let delete = |mode, step_keys| DeleteRange { mode, step_keys, ..DeleteRange::default() };
    refuses("no steps", Kind::DeleteRange(delete(DeleteMode::Atomic, Some(1))));
    refuses("at least 1", Kind::DeleteRange(delete(DeleteMode::Whole, Some(0))));
    let timeout = |timeout| Call { timeout: Some(timeout), ..Call::new(get("k")) };
    assert_invalid(kv.submit(timeout(Duration::ZERO)), "timeout is zero");
    assert_eq!(cluster.connections().unwrap(), 0);
    kv.try_call(timeout(Duration::MAX)).unwrap();
}

#[test]
fn names_and_numbers_are_parsed() {
    let second = Duration::from_secs(1);
    assert_eq!(options::consistency(Some("session"), None), Ok(Some(Consistency::Session)));
    assert_eq!(options::consistency(None, Some(second)), Ok(Some(Consistency::Bounded(second))));
    assert_invalid(options::consistency(Some("any"), Some(second)), "only one");
    assert_invalid(options::consistency(Some("strong"), None), "\"linearizable\"");
    assert_invalid(options::when_full("block"), "\"wait\"");
    assert_eq!(options::milliseconds("ttl", 1_000.0), Ok(second));
    assert_eq!(options::seconds("ttl", -0.0), Ok(Duration::ZERO));
    assert_eq!(options::seconds("ttl", f64::INFINITY), Ok(Duration::MAX));
    assert_invalid(options::seconds("ttl", f64::NAN), "ttl is NaN");
    assert_invalid(options::seconds("ttl", -1.0), "ttl is -1");
    assert_invalid(options::version("1e3"), "not a version");
    assert_invalid(Condition::one_of(true, Some(Version(1)), None), "one condition");
}

#[test]
fn wrong_controls_of_the_cluster_are_errors() {
    let (_engine, cluster, _kv) = start(Settings::default());
    assert_invalid(cluster.stop(4), "no node 4");
    assert_invalid(cluster.advance(Duration::MAX), "100 years");
    assert_invalid(cluster.create_keyspace("k", "prefix:0"), "must be 1 to");
    assert_invalid(cluster.create_keyspace("k", "delimiter:ab"), "invalid entity rule");
    assert_invalid(cluster.create_keyspace("no spaces", "whole"), "");
    cluster.create_keyspace("default", "whole").unwrap();
    assert_eq!(failure_of(&cluster.create_keyspace("default", "prefix:8")).0, "Conflict");
    cluster.stop(1).unwrap();
    cluster.fail_over(2).unwrap();
    assert_invalid(cluster.fail_over(3), "no node is left");
    cluster.restart(1).unwrap();
    cluster.fail_over(3).unwrap();
}

#[test]
fn the_first_call_dials_the_mapped_address() {
    let ((seed, settings), (mapped, _)) = (listen(), listen());
    let [from, to] = [&seed, &mapped].map(|listener| listener.local_addr().unwrap().to_string());
    let settings = Settings { address_map: BTreeMap::from([(from, to)]), ..settings };
    let kv = Caller::new(Handle::new(&Engine::new(), settings).unwrap());
    kv.call(Kind::Stats);
    assert!(mapped.accept().is_err(), "connected without a call");
    let timeout = Some(Duration::from_millis(100));
    let result = kv.try_call(Call { timeout, ..Call::new(Kind::Connect) });
    assert_eq!(failure_of(&result), ("Unavailable", "not_applied"));
    assert_eq!(&greeting(&mapped), b"PRI");
    assert!(seed.accept().is_err());
}

#[test]
fn credentials_from_a_pipe_survive_their_check() {
    let (listener, settings) = listen();
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(authority().as_bytes()).unwrap();
    drop(writer);
    let credentials = Some(Secret::Path(format!("/dev/fd/{}", reader.as_raw_fd()).into()));
    let kv =
        Caller::new(Handle::new(&Engine::new(), Settings { credentials, ..settings }).unwrap());
    kv.send(Kind::Connect);
    assert_eq!(greeting(&listener)[0], 0x16, "a TLS handshake");
}

/// Runs itself in a second process, which it ends by closing that one's standard input.
#[test]
fn an_unusable_credential_file_is_reported_on_standard_error() {
    const CHILD: &str = "BRIDGE_TEST_CHILD";
    if std::env::var_os(CHILD).is_some() {
        let ((listener, settings), file) = (listen(), tempfile::NamedTempFile::new().unwrap());
        fs::write(&file, authority()).unwrap();
        let credentials = Some(Secret::Path(file.path().to_owned()));
        let handle = Handle::new(&Engine::new(), Settings { credentials, ..settings });
        let kv = Caller::new(handle.unwrap());
        kv.send(Kind::Connect);
        greeting(&listener);
        fs::write(&file, "damaged").unwrap();
        let (closed, is_closed) = std::sync::mpsc::channel();
        std::thread::spawn(move || closed.send(std::io::stdin().read(&mut [0]).is_ok()));
        // The client reads its files every 10 s.
        let _ = is_closed.recv_timeout(Duration::from_secs(30));
        return;
    }
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.arg("an_unusable_credential_file").env(CHILD, "1").env_remove("CORACLE_CLIENT_LOG");
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let (mut child, mut line) = (command.spawn().unwrap(), String::new());
    BufReader::new(child.stderr.take().unwrap()).read_line(&mut line).unwrap();
    child.wait().unwrap();
    assert!(line.starts_with("coracle WARN: keeping the previous credentials error="), "{line}");
}
