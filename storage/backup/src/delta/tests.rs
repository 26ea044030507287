//! Tests deltas in a bucket in memory, from writing to pruning.

use futures_util::future::BoxFuture;

use super::*;
use crate::catalog::{self, BaseName};
use crate::manifest::{ArcEntry, FileList, Manifest};
use crate::prune::{Restores, Retention, prune};
use crate::verify::Report;
use crate::{BucketUrl, Buckets, Key, MemoryBuckets};

/// The version at the start of a second.
fn at(second: u64) -> u64 {
    (second * 1_000) << 16
}

fn change(version: u64) -> Change {
    let value = (version % 3 != 1).then(|| Bytes::from(format!("secret{version}")));
    Change { keyspace: 1, key: Bytes::from("k"), value, version, expires_at_ms: 7 }
}

struct Fixture {
    store: MemoryBuckets,
    series: Series,
    writer: DeltaWriter,
    /// That of the next delta, with the keyspace `users`.
    state: State,
    begins: bool,
}

impl Fixture {
    fn new(keys: Keys) -> Fixture {
        let store = MemoryBuckets::default();
        let bucket = store.open(&BucketUrl::parse("s3://b/main").unwrap()).unwrap();
        let series = Series::new(bucket, &layout::series(0, "c"), keys);
        let keyspaces = vec![v1::Keyspace { id: 1, name: "users".into(), ..Default::default() }];
        let logged = vec![Logged { keyspace: 1, since: 0 }];
        let state = State { keyspaces, logged, ..State::default() };
        Fixture { store, writer: DeltaWriter::new(series.clone()), series, state, begins: false }
    }

    /// Writes a delta with a change in each second. The last is inline, and the others in a file.
    async fn write(&mut self, from: u64, to: u64) {
        let name = DeltaName { from: at(from), to: at(to) };
        let path = layout::change_file(&self.series.folder, name.from, name.to, 1, 0);
        let mut file = ChangeWriter::new(path.clone(), &self.series.keys, [1; 32]);
        (from + 1..to).for_each(|second| file.push(&change(at(second))));
        let (bytes, file) = file.finish();
        self.series.bucket.put(&path, bytes).await.unwrap();
        let mut inline = Vec::new();
        encode(&change(name.to), &mut inline);
        let (begins, state) = (std::mem::take(&mut self.begins), self.state.clone());
        let delta = NewDelta { name, begins, state, inline: inline.into(), files: vec![file] };
        self.writer.put(&delta, [2; 32]).await.unwrap();
    }

    /// Writes an empty base.
    fn base(&self, second: u64) {
        let (folder, keys) = (layout::base(&self.series.folder, at(second)), &self.series.keys);
        let files = FileList::default();
        let (bytes, list) = files.seal(&layout::file_list(&folder, 1, 1), keys, [0; 32]);
        self.store.insert(&self.series.url(&list.name), bytes);
        let arcs = vec![ArcEntry::new(1, 0, 0, list, &files)];
        let manifest = Manifest { version: at(second), arcs, ..Manifest::default() };
        let name = layout::manifest(&folder);
        self.store.insert(&self.series.url(&name), manifest.seal(&name, keys, [0; 32]));
    }

    async fn bases(&self) -> Vec<BaseName> {
        catalog::list(&*self.series.bucket).await.unwrap()
    }

    /// Reads the changes of `users` after a base.
    async fn read(&self, base: u64, up_to: u64) -> Result<Vec<Change>, Error> {
        let chain = self.series.chain(at(base), at(up_to)).await?;
        if let Some(hole) = chain.hole {
            return Err(hole);
        }
        let selection = Selection { keyspaces: [1].into(), base: at(base) };
        let (mut changes, mut all) = (self.series.changes(&chain, Some(selection)), Vec::new());
        let mut complete_to = chain.after;
        while let Some(batch) = changes.next().await? {
            assert!(batch.changes.iter().all(|change| change.version > complete_to));
            complete_to = batch.complete_to;
            all.extend(batch.changes);
        }
        assert_eq!(complete_to, chain.end);
        Ok(all)
    }

    async fn problems(&self, base: u64, up_to: u64) -> Vec<Error> {
        let mut report = Report::default();
        self.series.verify(at(base), up_to, &mut report, |_, _| {}).await;
        report.problems
    }
}

fn expected(after: u64, up_to: u64) -> Vec<Change> {
    (after + 1..=up_to).map(|second| change(at(second))).collect()
}

#[tokio::test]
async fn each_change_is_read_once_despite_overlaps() {
    let mut backup = Fixture::new(Keys::default());
    // 60 to 70 is a hole that a delta in a later folder covers. The last file has several blocks.
    for (from, to) in [(0, 10), (0, 12), (10, 20), (15, 20), (20, 60), (70, 80), (50, 9_000)] {
        backup.write(from, to).await;
    }
    for (after, up_to) in [(0, 9_000), (0, 0), (3, 11), (10, 12), (12, 65), (59, 4_000)] {
        assert_eq!(backup.read(after, up_to).await.unwrap(), expected(after, up_to));
    }
    let chain = backup.series.chain(0, u64::MAX).await.unwrap();
    assert_eq!((chain.end, chain.links.len(), &chain.hole), (at(9_000), 4, &None));
    assert_eq!(backup.series.check(&chain, None).await.unwrap().changes, 12 + 10 + 40 + 8_950);
    assert_eq!(backup.series.newest().await.unwrap(), chain.links.last().copied());
    assert_eq!(backup.problems(0, u64::MAX).await, []);
}

#[tokio::test]
async fn a_later_delta_with_a_gap_hides_no_earlier_version() {
    let mut backup = Fixture::new(Keys::default());
    for from in [0, 10, 20] {
        backup.write(from, from + 10).await;
    }
    // Release 0.3.0 writes this after a recovery, from the cursor of a survivor that lagged.
    backup.state.logged[0].since = at(40);
    backup.write(10, 40).await;
    assert_eq!(backup.read(0, 25).await.unwrap(), expected(0, 25));
    assert!(matches!(backup.read(0, 31).await, Err(Error::Invalid(_))));
}

#[tokio::test]
async fn lost_nodes_prune_nothing_of_a_later_series() {
    let mut backup = Fixture::new(Keys::default());
    let old = backup.series.folder().to_owned();
    for second in [100, 200, 300] {
        backup.base(second);
    }
    let (bucket, keys) = (Arc::clone(&backup.series.bucket), Keys::default());
    backup.series = Series::new(Arc::clone(&bucket), &layout::series(5_000, "c"), keys.clone());
    backup.writer = DeltaWriter::new(backup.series.clone());
    backup.base(5);
    backup.write(0, 10).await;
    let removed = prune(bucket, &keys, Retention::default(), Some(&old), None, 300_000, false);
    assert_eq!(removed.await.unwrap().iter().map(|it| it.version).collect::<Vec<_>>(), [at(100)]);
    assert_eq!(backup.read(5, 10).await.unwrap(), expected(5, 10));
}

#[tokio::test]
async fn every_missing_or_damaged_object_is_named() {
    let mut backup = Fixture::new(Keys::default());
    backup.write(0, 10).await;
    backup.write(10, 20).await;
    let objects = backup.store.objects();
    assert_eq!(objects.len(), 5, "the deltas share their state");
    backup.write(20, 30).await;
    for (url, bytes) in objects {
        backup.store.remove(&url);
        let missing = Error::Missing { object: url.clone() };
        assert_eq!(backup.read(0, 30).await, Err(missing.clone()));
        assert_eq!(backup.problems(0, u64::MAX).await, [missing]);
        backup.store.insert(&url, bytes.slice(..bytes.len() - 1));
        let error = backup.read(0, 30).await.unwrap_err();
        assert!(matches!(&error, Error::Damaged { object, .. } if *object == url), "{error}");
        assert_eq!(backup.problems(0, u64::MAX).await, [error]);
        backup.store.insert(&url, bytes);
    }
}

#[tokio::test]
async fn an_encrypted_delta_needs_its_key() {
    let mut backup = Fixture::new(Keys::new(vec![Key::parse(&[7; 32]).unwrap()]));
    backup.write(0, 10).await;
    assert_eq!(backup.read(0, 10).await.unwrap(), expected(0, 10));
    for (url, bytes) in backup.store.objects() {
        assert_eq!((bytes[10], bytes[13]), (2, 1), "format version and cipher of {url}");
    }
    backup.series.keys = Keys::default();
    assert!(matches!(backup.read(0, 10).await, Err(Error::NoKey { .. })));
}

#[tokio::test]
async fn gaps_are_listed_and_refused_but_are_no_damage() {
    let mut backup = Fixture::new(Keys::default());
    backup.write(0, 10).await;
    backup.state.logged[0].since = at(14);
    backup.write(10, 20).await;
    (backup.begins, backup.state.logged[0].since) = (true, at(30));
    backup.write(30, 40).await;
    for second in [2, 16, 32] {
        backup.base(second);
    }
    let timeline = backup.series.timeline(&backup.bases().await).await.unwrap();
    let span = |from, to| Span { from: at(from), to: at(to) };
    assert_eq!(timeline.spans, [span(2, 20), span(32, 40)]);
    let gap = |from, to, keyspace| Gap { from: at(from), to: Some(at(to)), keyspace };
    assert_eq!(timeline.gaps, [gap(10, 16, Some("users".to_owned())), gap(20, 32, None)]);
    for (base, up_to) in [(2, 10), (16, 20), (32, 40)] {
        assert_eq!(backup.read(base, up_to).await.unwrap(), expected(base, up_to));
    }
    for (base, up_to) in [(2, 11), (16, 21)] {
        let refused = backup.read(base, up_to).await;
        assert!(matches!(&refused, Err(Error::Invalid(why)) if why.contains("gap")), "{refused:?}");
    }
    assert_eq!(backup.problems(2, u64::MAX).await, []);
    assert_eq!(backup.problems(16, at(25)).await, []);
}

#[tokio::test]
async fn verifying_an_older_base_names_the_missing_delta_before_the_next() {
    let mut backup = Fixture::new(Keys::default());
    backup.write(0, 10).await;
    backup.write(20, 30).await;
    assert_eq!(backup.problems(2, at(10)).await, []);
    assert_eq!(backup.problems(2, at(15)).await, [backup.series.missing(at(10), at(20))]);
}

/// A restore that needs the base of this version.
struct Restoring(u64);

impl Restores for Restoring {
    fn need(&self, version: u64) -> BoxFuture<'_, Result<bool, Error>> {
        Box::pin(std::future::ready(Ok(version == self.0)))
    }
}

#[tokio::test]
async fn pruning_spares_the_base_and_the_deltas_of_a_restore_until_it_ends() {
    let mut backup = Fixture::new(Keys::default());
    for from in (0..8_000).step_by(500) {
        backup.write(from, from + 500).await;
    }
    for second in [1, 1_200, 4_200, 7_800, 7_900] {
        backup.base(second);
    }
    let (bucket, keys) = (Arc::clone(&backup.series.bucket), Keys::default());
    let prune_beside = async |restoring: Restoring| {
        let (bucket, retention) = (Arc::clone(&bucket), Retention::default());
        let removed = prune(bucket, &keys, retention, None, Some(&restoring), 8_000_000, false);
        removed.await.unwrap().iter().map(|base| base.version).collect::<Vec<u64>>()
    };
    assert_eq!(prune_beside(Restoring(at(1_200))).await, [at(1), at(4_200)]);
    assert_eq!(backup.read(1_200, 8_000).await.unwrap(), expected(1_200, 8_000));
    assert!(matches!(backup.read(1, 1_200).await, Err(Error::Missing { .. })));

    assert_eq!(prune_beside(Restoring(0)).await, [at(1_200)]);
    assert!(matches!(backup.read(1_200, 8_000).await, Err(Error::Missing { .. })));
    assert_eq!(backup.read(7_800, 8_000).await.unwrap(), expected(7_800, 8_000));
}

#[tokio::test]
async fn pruning_keeps_every_moment_from_the_oldest_base_of_the_period() {
    let mut backup = Fixture::new(Keys::default());
    for from in (0..8_000).step_by(500) {
        backup.write(from, from + 500).await;
    }
    for second in [1, 4_200, 7_900] {
        backup.base(second);
    }
    // The first base stays as that of its month, but without deltas.
    let retention = Retention { keep_ms: 1_000, keep_monthly: 1 };
    let (bucket, keys) = (Arc::clone(&backup.series.bucket), Keys::default());
    let removed = prune(bucket, &keys, retention, None, None, 8_000_000, false).await;
    assert_eq!(removed.unwrap(), []);
    assert_eq!(backup.read(4_200, 8_000).await.unwrap(), expected(4_200, 8_000));
    assert_eq!(backup.problems(1, at(4_200)).await, []);
    let in_deltas = || backup.store.objects().into_keys().filter(|url| url.contains("/delta/"));
    assert_eq!(in_deltas().count(), 8 * 2 + 2, "eight deltas, their files and two states");
    backup.series.remove_up_to(u64::MAX).await.unwrap();
    assert_eq!(in_deltas().count(), 0);
}

#[tokio::test]
async fn pruning_takes_abandoned_files_but_not_those_of_an_unfinished_delta() {
    let mut backup = Fixture::new(Keys::default());
    let file = |from, to| {
        let name = layout::change_file(&backup.series.folder, at(from), at(to), 9, 0);
        backup.store.insert(&backup.series.url(&name), vec![0]);
        backup.series.url(&name)
    };
    let (abandoned, unfinished) = (file(0, 7), file(20, 30));
    backup.write(0, 10).await;
    backup.write(10, 20).await;
    for _ in 0..2 {
        backup.series.remove_up_to(at(8_000)).await.unwrap();
        assert_eq!(backup.series.newest().await, Ok(None));
        assert!(backup.store.object(&abandoned).is_none());
        assert!(backup.store.object(&unfinished).is_some());
    }
    backup.series.remove_up_to(at(26 * 3_600)).await.unwrap();
    assert!(backup.store.objects().is_empty(), "no backlog is that long");
}

#[tokio::test]
async fn a_delta_that_readers_would_refuse_is_not_written() {
    let mut backup = Fixture::new(Keys::default());
    let (name, mut inline) = (DeltaName { from: 5, to: 9 }, Vec::new());
    encode(&change(5), &mut inline);
    for delta in [
        NewDelta::default(),
        NewDelta { name, inline: inline.into(), ..NewDelta::default() },
        NewDelta { name, files: vec![ChangeFile::default()], ..NewDelta::default() },
    ] {
        assert!(matches!(backup.writer.put(&delta, [0; 32]).await, Err(Error::Invalid(_))));
    }
    assert_eq!(backup.series.newest().await, Ok(None));
}

#[tokio::test]
async fn no_name_is_put_twice_and_only_nodes_that_cannot_read_add_states() {
    for (may_read, states) in [(true, 1), (false, 4)] {
        let mut backup = Fixture::new(Keys::default());
        backup.store.deny_replacing(true);
        backup.store.deny_reads(!may_read);
        backup.state.logged[0].since = at(5);
        for from in (0..180).step_by(30) {
            backup.write(from, from + 30).await;
        }
        backup.store.deny_reads(false);
        let objects = backup.store.objects();
        assert_eq!(objects.keys().filter(|url| url.contains("/state-")).count(), states);
        assert_eq!(backup.read(10, 180).await.unwrap(), expected(10, 180));
        backup.base(2);
        let timeline = backup.series.timeline(&backup.bases().await).await.unwrap();
        assert_eq!(timeline.gaps, [Gap { from: at(2), to: None, keyspace: Some("users".into()) }]);
    }
}

#[tokio::test]
async fn a_lost_or_damaged_state_spoils_no_later_minute() {
    for is_lost in [true, false] {
        let mut backup = Fixture::new(Keys::default());
        backup.store.deny_replacing(true);
        backup.write(0, 30).await;
        let url = backup.store.objects().into_keys().find(|url| url.contains("/state-")).unwrap();
        let stored = backup.store.remove(&url).unwrap();
        if !is_lost {
            backup.store.insert(&url, vec![0; stored.len()]);
        }
        backup.write(30, 60).await;
        assert_eq!(backup.read(30, 60).await.unwrap(), expected(30, 60));
    }
}

#[tokio::test]
async fn emptied_folders_cost_no_more_calls_as_they_accumulate() {
    const HOUR: u64 = 3_600;
    let mut calls = Vec::new();
    for pruned in [60 * HOUR, 120 * HOUR] {
        let mut backup = Fixture::new(Keys::default());
        backup.store.keep_folders();
        let (kept, end) = (pruned + 30 * HOUR, pruned + 33 * HOUR);
        for from in (0..end).step_by(1_200) {
            let name = DeltaName { from: at(from), to: at(from + 1_200) };
            let delta = NewDelta { name, state: backup.state.clone(), ..NewDelta::default() };
            backup.writer.put(&delta, [2; 32]).await.unwrap();
        }
        backup.base(kept);
        let (series, store, bases) = (&backup.series, &backup.store, backup.bases().await);
        series.remove_up_to(at(pruned)).await.unwrap();
        // One hour amid the others is empty too, and must not hide those before it.
        let emptied = layout::delta_hour(&series.folder, at(pruned + 25 * HOUR));
        for url in store.objects().keys().filter(|url| url.contains(&emptied)) {
            store.remove(url);
        }

        let before = store.calls();
        series.remove_up_to(at(kept)).await.unwrap();
        let left = store.objects().into_keys().filter(|url| url.contains("/delta/")).count();
        assert_eq!(left, 9 + 4, "the deltas of three hours, and their states");
        let spans = series.timeline(&bases).await.unwrap().spans;
        assert_eq!(spans, [Span { from: at(kept), to: at(end) }]);
        series.remove_up_to(u64::MAX).await.unwrap();
        assert_eq!(series.newest().await, Ok(None));
        calls.push(store.calls() - before);
    }
    assert_eq!(calls[0], calls[1]);
}
