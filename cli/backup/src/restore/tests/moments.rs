//! Tests restores of a base with its deltas.

use coracle_backup::delta::{Change, Logged, State};
use coracle_backup::manifest::Manifest;
use coracle_backup::successor::{Recovery, Successor};
use coracle_cli_base::failure::Exit;
use coracle_cli_base::source;
use coracle_client::admin::RestoreStep;
use coracle_proto::utc::rfc3339;
use coracle_proto::v1;
use futures_util::TryStreamExt;
use prost::Message;

use super::fixture::{CLUSTER, Fixture, ORDERS, USERS, erasure, parse, scope, state, users};
use crate::backup::moment;
use crate::restore::files::downloads;
use crate::restore::position::Cursor;
use crate::restore::prepare::earlier_deletions;

fn both() -> State {
    state(&[(ORDERS, "orders"), (USERS, "users")])
}

/// Returns the version of an hour, which is the end of its delta.
fn end(fixture: &Fixture, hour: u64) -> u64 {
    fixture.hour(hour) << 16
}

fn change(version: u64, key: &str, value: Option<&str>) -> Change {
    let (key, value) = (key.to_owned().into(), value.map(|it| it.to_owned().into()));
    Change { keyspace: USERS, key, value, version, expires_at_ms: 0 }
}

async fn listed(fixture: &Fixture, keyspace: &str) -> String {
    let contents = fixture.contents(keyspace).await.into_iter();
    contents.map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(" ")
}

/// Writes a base at hour 1 and deltas up to hours 2 and 3. Returns the URLs of the deltas.
async fn history(fixture: &Fixture) -> [String; 2] {
    fixture.add_base(1, users(3, "a"));
    let (two, three) = (end(fixture, 2), end(fixture, 3));
    let first = [
        change(two - 1, "00", Some("c")),
        change(two - 5, "00", Some("b")),
        change(two - 4, "01", None),
        change(two - 3, "new", Some("b")),
    ];
    let second = [change(three - 2, "new", None), change(three - 1, "01", Some("d"))];
    [fixture.add_delta(2, both(), &first).await, fixture.add_delta(3, both(), &second).await]
}

#[tokio::test]
async fn each_moment_replaces_the_keyspace_with_what_a_scan_gave_then() {
    let fixture = Fixture::new().await;
    history(&fixture).await;
    let two = end(&fixture, 2);
    for (flags, expected) in [
        (String::new(), "00=c 01=d 02=a"),
        (format!("--at {}", two - 5), "00=b 01=a 02=a"),
        (format!("--at {}", two - 2), "00=b 02=a new=b"),
        (format!("--at {}", rfc3339(fixture.hour(2))), "00=c 02=a new=b"),
        ("--at latest".to_owned(), "00=c 01=d 02=a"),
        (format!("--base {}", end(&fixture, 1)), "00=a 01=a 02=a"),
    ] {
        fixture.restore(&format!("-k users --as then --replace {flags}")).await.unwrap();
        assert_eq!(listed(&fixture, "then").await, expected, "{flags}");
    }
}

#[tokio::test]
async fn in_place_writes_no_state_before_the_moment() {
    let fixture = Fixture::new().await;
    history(&fixture).await;
    fixture.put("users", "02", "mine").await;
    let flags = format!("-k users --in-place --at {}", end(&fixture, 2));
    let dry = fixture.restore(&format!("{flags} --dry-run")).await.unwrap();
    assert_eq!(listed(&fixture, "users").await, "02=mine");
    let summary = fixture.restore(&flags).await.unwrap();
    assert_eq!((summary.counts, summary.counts.restored), (dry.counts, 2));
    assert_eq!(summary.at, end(&fixture, 2).to_string());
    assert_eq!(listed(&fixture, "users").await, "00=c 02=mine new=b");
}

#[tokio::test]
async fn a_continued_restore_keeps_its_moment_although_deltas_have_followed() {
    let fixture = Fixture::new().await;
    history(&fixture).await;
    fixture.interrupt_at.set(Some(RestoreStep::Progress));
    fixture.restore("-k users").await.unwrap_err();
    fixture.add_delta(4, both(), &[change(end(&fixture, 4), "02", None)]).await;
    assert_eq!(fixture.restore("-k users").await.unwrap().at, end(&fixture, 3).to_string());
    assert_eq!(listed(&fixture, "users").await, "00=c 01=d 02=a");
}

#[tokio::test]
async fn an_old_moment_is_continued_in_place_only_if_it_is_named() {
    let fixture = Fixture::new().await;
    history(&fixture).await;
    fixture.interrupt_at.set(Some(RestoreStep::Progress));
    fixture.restore("-k users --in-place").await.unwrap_err();
    for hour in [4, 5] {
        fixture.add_delta(hour, both(), &[]).await;
    }
    let at = format!("--at {}", end(&fixture, 3));
    let refused = fixture.restore("-k users --in-place").await.unwrap_err();
    assert!(refused.next.unwrap().contains(&at));
    let continued = fixture.prepare(&format!("-k users --in-place {at}")).await.unwrap();
    assert_eq!(continued.plan.options.source.at, None);
}

#[tokio::test]
async fn every_place_continues_with_the_changes_after_it() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, users(5, "a"));
    let put = |number: u32| change(end(&fixture, 2), &number.to_string(), Some("b"));
    fixture.add_delta(2, both(), &(0..300).map(put).collect::<Vec<_>>()).await;
    let plan = fixture.prepare("--all").await.unwrap().plan;
    assert!(plan.changed_files() > 1);
    let places = |from| downloads(plan.clone(), 4, from).map_ok(|it| it.next).try_collect();
    let all: Vec<Cursor> = places(Cursor::default()).await.unwrap();
    assert_eq!(all.len(), 5 + plan.changed_files());
    for (index, place) in all.iter().enumerate() {
        assert_eq!(places(*place).await.unwrap(), all[index + 1..]);
    }
    assert_eq!(fixture.restore("--all").await.unwrap().counts.restored, 305);
}

#[tokio::test]
async fn a_missing_or_damaged_delta_is_named_before_anything_changes() {
    for (index, is_missing) in [(0, true), (0, false), (1, false)] {
        let fixture = Fixture::new().await;
        let deltas = history(&fixture).await;
        let delta = &deltas[index];
        fixture.buckets.remove(delta);
        if !is_missing {
            fixture.buckets.insert(delta, "damaged");
        }
        let failure = fixture.restore("--all").await.unwrap_err();
        assert!(failure.exit == Exit::Unhealthy && failure.what.contains(delta), "{failure:?}");
        let at = format!("--at {}", end(&fixture, index as u64 + 1));
        assert!(failure.next.unwrap().contains(&at) && fixture.fences.borrow().is_empty());
        fixture.restore(&format!("--all {at}")).await.unwrap();
    }
}

#[tokio::test]
async fn a_time_in_a_gap_or_beyond_the_deltas_is_refused_with_the_nearest_ones() {
    let fixture = Fixture::new().await;
    history(&fixture).await;
    let beyond = fixture.restore(&format!("--all --at {}", end(&fixture, 4))).await.unwrap_err();
    assert!(beyond.next.unwrap().contains(&end(&fixture, 3).to_string()));

    let mut gap = both();
    gap.logged[1] = Logged { keyspace: USERS, since: end(&fixture, 4) };
    fixture.add_delta(4, gap, &[]).await;
    fixture.add_base(5, users(1, "later"));
    let at = format!("--at {}", end(&fixture, 4));
    let refused = fixture.restore(&format!("--all {at}")).await.unwrap_err();
    assert!(refused.exit == Exit::Precondition && refused.what.contains("gap"), "{refused:?}");
    let next = refused.next.unwrap();
    assert!([3, 5].iter().all(|hour| next.contains(&end(&fixture, *hour).to_string())), "{next}");
    assert!(fixture.fences.borrow().is_empty());
    fixture.restore(&format!("-k orders {at}")).await.expect("it has no gap");
}

#[tokio::test]
async fn keyspaces_and_grants_are_those_of_the_moment() {
    let fixture = Fixture::new().await;
    history(&fixture).await;
    let grant = v1::Grant {
        principal: "cert:a".to_owned(),
        role: v1::Role::Read.into(),
        keyspace: scope(9, "then"),
        ..v1::Grant::default()
    };
    let policy = v1::Policy { grants: vec![grant], ..v1::Policy::default() }.encode_to_vec();
    let later = State { policy: policy.into(), ..state(&[(ORDERS, "orders"), (9, "then")]) };
    let put = Change { keyspace: 9, ..change(end(&fixture, 4), "k", Some("v")) };
    fixture.add_delta(4, later.clone(), &[put]).await;
    for hour in 5..10 {
        fixture.add_delta(hour, later.clone(), &[]).await;
    }
    let summary = fixture.restore("--all --with-grants").await.unwrap();
    assert_eq!(summary.keyspaces, ["orders", "then"]);
    assert_eq!((listed(&fixture, "then").await, summary.grants_added), ("k=v".to_owned(), 1));
    let deleted = fixture.restore("-k users").await.unwrap_err();
    assert!(deleted.next.unwrap().contains(&format!("--at {}", end(&fixture, 3))));
}

#[tokio::test]
async fn erasures_before_and_after_the_moment_and_expiry_leave_keys_out() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, users(30, "a"));
    let two = end(&fixture, 2);
    let expired = Change { expires_at_ms: fixture.hour(2), ..change(two - 1, "25", Some("b")) };
    let earlier = erasure("0", fixture.hour(2) - 60_000);
    let first = State { erasures: vec![earlier.clone()], ..both() };
    fixture.add_delta(2, first, &[expired, change(two, "0again", Some("b"))]).await;
    let second = State { erasures: vec![earlier, erasure("1", fixture.hour(3))], ..both() };
    fixture.add_delta(3, second, &[]).await;
    let counts = fixture.restore(&format!("-k users --renew-ttl --at {two}")).await.unwrap().counts;
    // The base's record of `25` counts too, although its change removes it.
    assert_eq!((counts.restored, counts.erased, counts.expired), (11, 20, 1));
    let contents = fixture.contents("users").await;
    assert!(contents.len() == 10 && contents["0again"] == "b" && !contents.contains_key("25"));
    // A base alone also follows the erasures that only deltas list.
    let base = format!("-k users --as then --base {}", end(&fixture, 1));
    assert_eq!(fixture.restore(&base).await.unwrap().counts.erased, 20);
}

#[tokio::test]
async fn a_keyspace_that_the_last_delta_lacks_is_named_with_its_last_moment() {
    let fixture = Fixture::new().await;
    history(&fixture).await;
    fixture.add_delta(4, state(&[(ORDERS, "orders")]), &[]).await;
    fixture.add_delta(5, state(&[(ORDERS, "orders"), (9, "users")]), &[]).await;
    let last = end(&fixture, 3);
    let users = vec![("users".to_owned(), last)];
    for (flags, expected) in [
        (format!("--all --at {last}"), Vec::new()),
        (format!("--all --at {}", last + 1), users.clone()),
        ("-k users".to_owned(), users),
        ("-k orders".to_owned(), Vec::new()),
    ] {
        assert_eq!(fixture.prepare(&flags).await.unwrap().plan.deleted(), expected, "{flags}");
    }
    assert_eq!(fixture.restore("--all").await.unwrap().keyspaces_deleted, ["users"]);
}

#[tokio::test]
async fn the_last_moment_of_a_keyspace_is_named_after_later_bases_too() {
    let fixture = Fixture::new().await;
    let keyspaces = vec![super::fixture::keyspace(9, "then")];
    fixture.add_base_with(1, users(1, "a"), Manifest { keyspaces, ..Manifest::default() });
    fixture.add_delta(2, state(&[(USERS, "users"), (9, "then")]), &[]).await;
    for hour in [3, 4] {
        fixture.add_delta(hour, both(), &[]).await;
        fixture.add_base(hour, users(1, "a"));
    }
    let next = fixture.restore("-k then").await.unwrap_err().next.unwrap();
    assert!(next.contains(&format!("--at {}", end(&fixture, 2))), "{next}");
}

/// Returns the warnings about the base and the moment that the flags select.
async fn warnings(fixture: &Fixture, flags: &str) -> String {
    let (flags, backup) = (format!("--all {flags}"), fixture.location().await);
    let (args, plan) = (parse(&flags).unwrap().source, fixture.prepare(&flags).await.unwrap().plan);
    let base = backup.bases.iter().find(|it| it.folder == plan.moment.base.folder()).unwrap();
    [source::warnings(&backup, base, &args), moment::warnings(&plan.moment, &args)]
        .concat()
        .join("\n")
}

#[tokio::test]
async fn the_advice_for_a_damaged_base_gives_the_same_state() {
    for is_manifest in [false, true] {
        let fixture = Fixture::new().await;
        history(&fixture).await;
        fixture.add_base(2, users(1, "c"));
        let object = if is_manifest { fixture.manifest(2) } else { fixture.file(2, 0) };
        fixture.buckets.insert(&object, "damaged");
        let older = format!("--base {}", end(&fixture, 1));
        assert!(warnings(&fixture, &older).await.contains("add --at latest"));
        assert_eq!(warnings(&fixture, &format!("{older} --at latest")).await, "");
        for (flags, expected) in [
            (String::new(), "00=c 01=d 02=a"),
            (format!("--at {}", end(&fixture, 3) - 2), "00=c 02=a"),
            (format!("--base {}", end(&fixture, 2)), "00=c 02=a new=b"),
        ] {
            let next = fixture.restore(&format!("--all {flags}")).await.unwrap_err().next.unwrap();
            let advised =
                format!("-k users --as then --replace {}", &next[next.find("--").unwrap()..]);
            fixture.interrupt_at.set(Some(RestoreStep::Progress));
            fixture.restore(&advised).await.unwrap_err();
            fixture.restore(&advised).await.unwrap();
            assert_eq!(listed(&fixture, "then").await, expected, "{advised}");
        }
    }
}

#[tokio::test]
async fn a_restore_from_an_older_base_is_continued_at_its_moment() {
    let fixture = Fixture::new().await;
    history(&fixture).await;
    for hour in [2, 3] {
        fixture.add_base(hour, users(1, "unused"));
    }
    fixture.add_delta(4, both(), &[]).await;
    let flags = format!("-k users --base {} --at latest", end(&fixture, 1));
    fixture.interrupt_at.set(Some(RestoreStep::Progress));
    fixture.restore(&flags).await.unwrap_err();
    fixture.add_delta(5, both(), &[]).await;
    assert_eq!(fixture.restore(&flags).await.unwrap().at, end(&fixture, 4).to_string());
}

#[tokio::test]
async fn a_restore_in_place_names_the_moment_before_a_run_of_deletions() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, users(30, "a"));
    let two = end(&fixture, 2);
    let deletions = [(two - (61_000 << 16), "10"), (two - 9, "20"), (two - 5, "11"), (two, "12")];
    fixture.add_delta(2, both(), &deletions.map(|(at, key)| change(at, key, None))).await;
    // A base in the middle of the run hides nothing.
    fixture.add_base(2, users(1, "a"));
    fixture.add_delta(3, both(), &[change(two + 2, "13", None)]).await;
    let warning = async |at: u64| {
        let flags = format!("-k users --prefix 1 --in-place --at {at}");
        let plan = fixture.prepare(&flags).await.unwrap().plan;
        earlier_deletions(&plan, &fixture.location().await).await
    };
    let text = warning(two + 1).await.unwrap();
    assert!(text.contains("2 deletions") && text.contains(&format!("--at {}", two - 6)), "{text}");
    assert_eq!(warning(two - 6).await, None);
}

#[tokio::test]
async fn a_recovery_keeps_the_old_moments_and_lost_nodes_add_none() {
    let fixture = Fixture::new().await;
    history(&fixture).await;
    let (three, lost_before) = (end(&fixture, 3), end(&fixture, 3) + 9);
    let (series, kept_upto) = (fixture.series(4), end(&fixture, 2));
    let recovery = Recovery { series, kept_upto, lost_before, lost: vec![2] };
    fixture.supersede(Successor { recovery: Some(recovery), ..Successor::standby(CLUSTER) }).await;
    fixture.add_delta(4, both(), &[change(end(&fixture, 4), "stray", Some("x"))]).await;
    fixture.add_base(4, users(1, "stray"));
    let restored = async |flags: String| {
        fixture.restore(&format!("-k users --as then --replace {flags}")).await?;
        Ok::<_, coracle_cli_base::failure::Failure>(listed(&fixture, "then").await)
    };
    assert_eq!(restored(String::new()).await.unwrap(), "00=c 01=d 02=a");
    let text = warnings(&fixture, "").await;
    assert!(text.contains("before the recovery") && text.contains("lost nodes ran"), "{text}");

    fixture.begun.set(4);
    fixture.add_base(5, users(1, "new"));
    fixture.begun.set(0);
    fixture.add_base(6, users(1, "stray"));
    let (first, at_four) = (end(&fixture, 1), format!("--at {}", end(&fixture, 4)));
    assert_eq!(restored(String::new()).await.unwrap(), "00=new");
    let text = warnings(&fixture, "").await;
    for base in [first, end(&fixture, 6)] {
        assert!(text.contains(&format!("--base {base} --at latest")), "{text}");
    }
    assert_eq!(restored(format!("--at {three}")).await.unwrap(), "00=c 01=d 02=a");
    let next = restored(at_four.clone()).await.unwrap_err().next.unwrap();
    assert!(next.contains(&end(&fixture, 5).to_string()), "{next}");
    assert!(restored(format!("--base {first} {at_four}")).await.unwrap().contains("stray=x"));
    assert!(warnings(&fixture, &format!("--base {first} --at latest")).await.contains("leave out"));
}

#[tokio::test]
async fn a_retired_primarys_moments_name_its_successor_and_no_delta_is_awaited() {
    let fixture = Fixture::new().await;
    history(&fixture).await;
    let last = format!("--at {}", end(&fixture, 3));
    let beyond = format!("--all --at {}", end(&fixture, 4));
    let next = fixture.restore(&beyond).await.unwrap_err().next.unwrap();
    assert!(next.starts_with("wait for the next delta"), "{next}");

    fixture.supersede(Successor::standby("west")).await;
    for flags in ["", last.as_str()] {
        let text = warnings(&fixture, flags).await;
        assert!(text.contains("cluster west has taken over"), "{text}");
    }
    let next = fixture.restore(&beyond).await.unwrap_err().next.unwrap();
    assert!(next.starts_with("the nearest moment") && next.contains(&last), "{next}");
}

#[tokio::test]
async fn the_erasures_of_every_series_count() {
    let fixture = Fixture::new().await;
    let erasing = |prefix, hour| Manifest {
        erasures: vec![erasure(prefix, fixture.hour(hour))],
        ..Manifest::default()
    };
    fixture.add_base(1, users(30, "a"));
    // The recovery loses this erasure, and the next base has its keys again.
    fixture.add_delta(2, State { erasures: erasing("0", 2).erasures, ..both() }, &[]).await;
    let (kept_upto, lost_before) = (end(&fixture, 1), end(&fixture, 3));
    let recovery =
        Some(Recovery { series: fixture.series(3), kept_upto, lost_before, lost: vec![2] });
    fixture.supersede(Successor { recovery, ..Successor::standby(CLUSTER) }).await;
    fixture.begun.set(3);
    fixture.add_base(4, users(30, "a"));
    assert_eq!(fixture.restore("--all --dry-run").await.unwrap().counts.erased, 10);
    fixture.add_base_with(5, users(1, "a"), erasing("1", 5));
    fixture.begun.set(0);
    fixture.add_base_with(6, users(30, "stray"), erasing("0", 2));
    for base in [kept_upto, end(&fixture, 6)] {
        let flags = format!("--all --dry-run --base {base}");
        assert_eq!(fixture.restore(&flags).await.unwrap().counts.erased, 20, "{flags}");
    }
}

#[tokio::test]
async fn the_erasures_of_a_standby_count_for_what_its_old_primary_wrote_later() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, users(30, "a"));
    fixture.supersede(Successor::standby("west")).await;
    let (cluster_id, erasures) = ("west".to_owned(), vec![erasure("1", fixture.hour(2))]);
    fixture.add_base_with(
        2,
        users(1, "b"),
        Manifest { cluster_id, erasures, ..Manifest::default() },
    );
    for hour in [2, 3] {
        fixture.add_delta(hour, both(), &[]).await;
    }
    let flags = format!("--all --dry-run --base {} --at latest", end(&fixture, 1));
    assert_eq!(fixture.restore(&flags).await.unwrap().counts.erased, 10);

    // The promotion was a drill, and the primary has begun its backup anew.
    fixture.begun.set(4);
    fixture.add_base(4, users(1, "current"));
    assert!(fixture.restore("--all").await.unwrap_err().what.starts_with("two clusters"));
}

#[tokio::test]
async fn a_base_with_its_deltas_does_not_continue_a_restore_without_them() {
    for has_base in [true, false] {
        let fixture = Fixture::new().await;
        fixture.add_base(1, users(3, "a"));
        let base = format!("--base {}", end(&fixture, 1));
        fixture.interrupt_at.set(Some(RestoreStep::Progress));
        let first = format!("-k users --replace {}", if has_base { base.as_str() } else { "" });
        fixture.restore(&first).await.unwrap_err();
        fixture.add_delta(2, both(), &[]).await;
        let second = fixture.prepare(&format!("-k users --replace {base} --at latest")).await;
        assert_eq!(second.unwrap().plan.version(), end(&fixture, 2));
    }
}

#[tokio::test]
async fn deltas_alone_restore_no_keyspace_that_is_older_than_they_are() {
    let fixture = Fixture::new().await;
    let rest = Manifest { without: vec!["then".to_owned()], ..Manifest::default() };
    fixture.add_base_with(1, users(1, "a"), rest);
    let mut later = state(&[(ORDERS, "orders"), (USERS, "users"), (9, "then")]);
    later.logged[2].since = end(&fixture, 1);
    fixture.add_delta(2, later, &[]).await;
    assert_eq!(fixture.prepare("--all").await.unwrap().plan.left_out(), ["then"]);
}
