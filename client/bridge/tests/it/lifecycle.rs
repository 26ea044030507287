//! Tests wake-ups, timeouts, cancelling, closing, pausing and shutdown.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use coracle_bridge::{
    Answer, Call, DeleteMode, DeleteRange, Kind, Mailbox, MemoryCluster, PENDING_MAX, ReadOptions,
    Scan, Settings,
};

use crate::harness::{Caller, bytes, eventually, failure_of, get, increment, put, start};

/// Submits a call that the cluster receives and never answers.
fn send_unanswered(cluster: &MemoryCluster, kv: &Caller, kind: Kind) -> u64 {
    cluster.delay(Duration::MAX).expect("this process");
    let requests = || cluster.counts().expect("this process").requests;
    let (before, id) = (requests(), kv.send(kind));
    eventually("the request arrives", || requests() > before);
    id
}

#[test]
fn answers_that_arrive_together_share_a_wake_up() {
    let (engine, _cluster, kv) = start(Settings::default());
    engine.pause();
    (0..20).for_each(|_| drop(kv.submit(Call::new(Kind::SessionMark))));
    engine.resume().unwrap();
    kv.owner.wake_ups.recv().unwrap();
    assert_eq!(kv.owner.mailbox.take().len(), 20);
    engine.pause();
    assert!(kv.owner.wake_ups.try_recv().is_err());
}

#[test]
fn every_call_ends_within_50_ms_of_its_timeout() {
    let (_engine, cluster, kv) = start(Settings::default());
    kv.call(Kind::Connect);
    cluster.lose_requests(u64::MAX).unwrap();
    let timeout = Duration::from_millis(60);
    for kind in [
        get("k"),
        Kind::MultiGet(vec![bytes("a"), bytes("b")], ReadOptions::default()),
        Kind::Write(put("k", "v")),
        Kind::Batch(vec![put("k", "v")]),
        Kind::ScanPage(Scan::default()),
        Kind::DeleteRange(DeleteRange::default()),
        Kind::DeleteRange(DeleteRange { mode: DeleteMode::Step, ..DeleteRange::default() }),
    ] {
        // A busy machine delays single calls; a missed timeout delays all.
        let is_punctual = (0..10).any(|_| {
            let started = Instant::now();
            kv.try_call(Call { timeout: Some(timeout), ..Call::new(kind.clone()) }).unwrap_err();
            started.elapsed() < timeout + Duration::from_millis(50)
        });
        assert!(is_punctual, "{kind:?}");
    }
}

#[test]
fn the_timeout_counts_from_submission() {
    let (engine, _cluster, kv) = start(Settings::default());
    kv.call(Kind::Connect);
    engine.pause();
    let timeout = Duration::from_millis(100);
    kv.submit(Call { timeout: Some(timeout), ..Call::new(Kind::Write(put("k", "v"))) }).unwrap();
    let submitted = Instant::now();
    eventually("the timeout passes", || submitted.elapsed() > timeout);
    engine.resume().unwrap();
    assert_eq!(failure_of(&kv.owner.wait(1)[0].1), ("TimedOut", "not_applied"));
}

#[test]
fn cancelling_frees_a_place_and_a_queued_write_is_never_sent() {
    let (engine, cluster, kv) = start(Settings::default());
    let sent = send_unanswered(&cluster, &kv, get("k"));
    engine.pause();
    // Only now, because a retry of the get would be answered.
    cluster.delay(Duration::ZERO).unwrap();
    let queued = kv.send(Kind::Write(put("k", "v")));
    (2..PENDING_MAX).for_each(|_| drop(kv.submit(Call::new(Kind::Stats))));
    assert_eq!(failure_of(&kv.submit(Call::new(Kind::Stats))), ("Overloaded", "not_applied"));
    assert!(kv.handle.cancel(sent) && kv.handle.cancel(queued) && !kv.handle.cancel(sent));
    kv.send(Kind::Stats);
    engine.resume().unwrap();
    assert!(kv.owner.wait(PENDING_MAX - 1).iter().all(|(id, _)| *id > queued));
    assert_eq!((kv.value("k"), kv.handle.pending()), (None, 0));
}

#[test]
fn closing_leaves_only_started_writes_unknown() {
    let (engine, cluster, kv) = start(Settings::default());
    send_unanswered(&cluster, &kv, Kind::Write(put("k", "v")));
    send_unanswered(&cluster, &kv, get("k"));
    engine.pause();
    kv.send(Kind::Write(put("k", "v")));
    kv.send(Kind::Close);
    let replies = kv.owner.wait(3);
    let failures: Vec<_> = replies.iter().map(|(_, result)| failure_of(result)).collect();
    assert_eq!(failures, ["unknown", "not_applied", "not_applied"].map(|it| ("Closed", it)));
    engine.resume().unwrap();
    assert!(matches!(kv.owner.wait(1)[0].1, Ok(Answer::Done)));
    eventually("the connections close", || cluster.connections().unwrap() == 0);
    assert_eq!(failure_of(&kv.submit(Call::new(get("k")))), ("Closed", "not_applied"));
    kv.call(Kind::Close);
    Caller::new(cluster.client(Settings::default()).unwrap()).call(Kind::Close);
}

#[test]
fn a_dropped_handle_finishes_its_calls_and_closes() {
    let (engine, cluster, kv) = start(Settings::default());
    engine.pause();
    kv.send(Kind::Write(put("k", "v")));
    let Caller { handle, owner, .. } = kv;
    drop(handle);
    engine.resume().unwrap();
    assert!(owner.wait(1)[0].1.is_ok());
    eventually("the connections close", || cluster.connections().unwrap() == 0);
}

#[test]
fn an_idle_client_closes_and_keeps_its_session() {
    let idle_timeout = Some(Duration::from_millis(50));
    let (_engine, cluster, kv) = start(Settings { idle_timeout, ..Settings::default() });
    let mark = || match kv.call(Kind::SessionMark) {
        Answer::SessionMark(mark) => mark,
        other => panic!("{other:?}"),
    };
    // A call that outlasts the idle timeout keeps the client open.
    cluster.delay(Duration::from_millis(150)).unwrap();
    kv.write(increment("n"));
    cluster.delay(Duration::ZERO).unwrap();
    let before = mark();
    eventually("the connections close, although the counters are polled", || {
        kv.call(Kind::Stats);
        cluster.connections().unwrap() == 0
    });
    assert_eq!(mark(), before);
    kv.call(Kind::Connect);
    assert_eq!(mark(), before);
    // With the old client id, the cluster would take this for a retry.
    assert_eq!(kv.write(increment("n")).counter, Some(2));
    assert!(matches!(kv.call(Kind::Stats), Answer::Stats(stats) if stats.calls == 2));
}

#[test]
fn overlapping_pauses_lose_no_call() {
    let (engine, cluster, kv) = start(Settings::default());
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    engine.pause();
                    engine.resume().unwrap();
                    std::thread::park_timeout(Duration::from_millis(2));
                }
            });
        }
        let count = || {
            let kv = Caller::new(cluster.client(Settings::default()).unwrap());
            (0..50).for_each(|_| drop(kv.write(increment("n"))));
        };
        let counters = [scope.spawn(count), scope.spawn(count)].map(|thread| thread.join());
        is_done.store(true, Ordering::Relaxed);
        assert!(counters.iter().all(Result::is_ok));
    });
    assert_eq!(kv.value("n").unwrap(), "100");
}

#[test]
fn only_the_last_resume_starts_the_thread() {
    let (engine, _cluster, kv) = start(Settings::default());
    engine.pause();
    engine.pause();
    kv.send(Kind::Stats);
    engine.resume().unwrap();
    assert!(kv.owner.wake_ups.recv_timeout(Duration::from_millis(100)).is_err());
    engine.resume().unwrap();
    kv.owner.wait(1);
}

#[test]
fn shutdown_answers_pending_calls_before_it_returns() {
    let (engine, cluster, kv) = start(Settings::default());
    send_unanswered(&cluster, &kv, Kind::Write(put("k", "v")));
    engine.shutdown();
    kv.owner.wake_ups.try_recv().unwrap();
    assert_eq!(failure_of(&kv.owner.mailbox.take()[0].1), ("Closed", "unknown"));
    assert_eq!(cluster.connections().unwrap(), 0);
    engine.resume().unwrap();
    assert_eq!(failure_of(&kv.submit(Call::new(get("k")))), ("Closed", "not_applied"));
}

/// Runs itself in a second process, because `abandon` affects all engines.
#[test]
fn a_child_neither_uses_nor_drops_what_it_inherits() {
    const CHILD: &str = "BRIDGE_TEST_CHILD";
    if std::env::var_os(CHILD).is_none() {
        let mut command = std::process::Command::new(std::env::current_exe().unwrap());
        let output = command.arg("a_child_neither_uses").env(CHILD, "1").output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.contains("ok. 1 passed"), "{text}");
        return;
    }
    let (engine, cluster, kv) = start(Settings::default());
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let seeds = listener.local_addr().unwrap().to_string();
    let handle = coracle_bridge::Handle::new(&engine, Settings { seeds, ..Settings::default() });
    let parent = Caller::new(handle.unwrap());
    parent.send(Kind::Connect);
    let socket = Arc::new(());
    let held = socket.clone();
    let mailbox = Mailbox::new(move || drop(held.clone()));
    engine.pause();
    engine.abandon();

    assert!(mailbox.is_inherited());
    drop(mailbox);
    assert_eq!(Arc::strong_count(&socket), 2);
    assert_eq!(failure_of(&parent.submit(Call::new(Kind::Stats))).0, "InvalidArgument");
    assert_eq!(failure_of(&cluster.lose_answers(1)).0, "InvalidArgument");
    let inherited = Caller::new(kv.handle);
    assert_eq!(failure_of(&inherited.submit(Call::new(get("k")))).0, "InvalidArgument");
    let child = Caller::new(parent.handle);
    assert_eq!(child.handle.pending(), 0);
    child.call(Kind::SessionMark);
    child.call(Kind::Close);
    drop((child, inherited, cluster, engine));
    assert!(parent.owner.wake_ups.try_recv().is_err(), "the parent's call was answered");
}
