//! Tests `delete-range` against a real cluster: confirmation, atomic deletion of an entity, and
//! resuming.

use serde_json::Value;

use super::Fixture;

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delete_range_counts_deletes_and_resumes() {
    let bench = Fixture::start(3).await;
    bench.expect(&["keyspace", "create", "orders", "--entity", "delimiter:/"], 0).await;
    let table: String = (0..300).map(|n| format!("{}/{n:03}\tx\n", n % 3)).collect();
    let path = bench.home.path().join("in.tsv").display().to_string();
    std::fs::write(&path, table).unwrap();
    bench.expect(&["import", &path, "-k", "orders"], 0).await;
    let delete = ["delete-range", "-k", "orders"];
    let with = |more: &[&'static str]| [&delete[..], more].concat();

    // Emptying a keyspace needs confirmation, and there is no terminal.
    let (_, err) = bench.expect(&delete, 2).await;
    assert!(err.contains("every key of keyspace orders") && err.contains("--yes"), "{err}");
    let counted = json(&bench.expect(&with(&["--dry-run", "-o", "json"]), 0).await.0);
    assert_eq!(
        (&counted["kind"], &counted["wouldDelete"]),
        (&"DeleteRangeDryRun".into(), &300.into())
    );

    let (out, _) = bench.expect(&with(&["--prefix", "0/", "--atomic"]), 0).await;
    assert_eq!(out, "100 keys of keyspace orders deleted\n");
    for open in [["--start", "1/", "--yes"], ["--end", "1/", "--yes"], ["--prefix", "", "--yes"]] {
        let (_, err) = bench.expect(&with(&open), 2).await;
        assert!(err.contains("add --all"), "{err}");
    }
    let (_, err) = bench.expect(&with(&["--start", "1/", "--all", "--atomic"]), 2).await;
    assert!(err.contains("CROSS_ENTITY"), "{err}");

    let state = bench.home.path().join("state").display().to_string();
    let resumed = ["--start", "1/2", "--end", "2/1", "--resume", &state];
    let resumed = [&delete[..], &resumed].concat();
    let done = json(&bench.expect(&[&resumed[..], &["-o", "json"]].concat(), 0).await.0);
    assert_eq!((&done["kind"], &done["deleted"]), (&"DeletedRange".into(), &66.into()), "{done}");
    let saved = json(&std::fs::read_to_string(&state).unwrap());
    assert_eq!((&saved["deleted"], &saved["done"]), (&66.into(), &true.into()));
    // After completion, the same command starts over and deletes newer keys.
    bench.expect(&["put", "1/299", "x", "-k", "orders"], 0).await;
    let (out, _) = bench.expect(&resumed, 0).await;
    assert_eq!(out, "1 key of keyspace orders deleted\n");
    bench.expect(&["get", "1/299", "-k", "orders"], 3).await;
    let other = [&delete[..], &["--prefix", "1/", "--resume", &state]].concat();
    let (_, err) = bench.expect(&other, 2).await;
    assert!(err.contains("another delete-range"), "{err}");

    let (out, _) = bench.expect(&with(&["--yes"]), 0).await;
    assert_eq!(out, "134 keys of keyspace orders deleted\n");
    assert_eq!(bench.expect(&["scan", "-k", "orders"], 0).await.0, "");
    bench.stop().await;
}
