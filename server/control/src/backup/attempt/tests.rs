//! Tests the steps of an attempt against scripted reports.

use coracle_backup::manifest::KeyspaceTotal;

use super::*;
use crate::backup::jobs;
use crate::backup::testing::{FIRST, VERSION, created, plan};
use UploadState::{Done, Failed, Preparing, Uploading};

const SECOND: Duration = Duration::from_secs(1);

/// An attempt with s1 and s2 on n2 and s3 on n3, the nodes' reports, and the time.
struct World {
    attempt: Attempt,
    reports: Reports,
    now: Instant,
}

impl World {
    /// Starts with these shards recorded, and the others in `state`.
    fn new(done: &[u64], state: UploadState) -> World {
        let (mut backups, now) = (created(0), Instant::now());
        jobs::fix(&mut backups, FIRST, VERSION, &plan());
        let done = done.iter().copied().collect();
        let attempt = Attempt::new(&backups.entries["main"], "c", plan(), &done, now);
        let status = |upload: peer::Upload| peer::UploadStatus {
            url: upload.url,
            version: upload.version,
            shard: upload.shard,
            state: state.into(),
            ..Default::default()
        };
        let reports = attempt.uploads(0, false).into_iter().map(|(node, uploads)| {
            (node, Ok(peer::UploadReport { uploads: uploads.into_iter().map(status).collect() }))
        });
        let reports = reports.collect();
        World { attempt, reports, now }
    }

    fn status(&mut self, shard: u64) -> &mut peer::UploadStatus {
        let mut all = self.reports.values_mut().flatten().flat_map(|report| &mut report.uploads);
        all.find(|status| status.shard == shard).unwrap()
    }

    /// Reports a shard as uploaded, with 2 records of 30 bytes that take 9.
    fn finish(&mut self, shard: u64) {
        let peer::BackupArc { start, end, .. } = plan().arcs[shard as usize - 1];
        let keyspaces = vec![KeyspaceTotal { keyspace: 1, records: 2, bytes: 30 }];
        let arc = ArcEntry { shard, start, end, stored_bytes: 9, keyspaces, ..Default::default() };
        let status = self.status(shard);
        (status.state, status.arc, status.bytes) = (Done.into(), arc.to_json(), 30);
    }

    fn silence(&mut self, node: u64) {
        self.reports.insert(node, Err("not connected".to_owned()));
    }

    fn round(&mut self, after: Duration, has_checkpoints: bool) -> Step {
        self.now += after;
        self.attempt.observe(&self.reports, self.now);
        self.attempt.step(has_checkpoints, self.now)
    }
}

#[track_caller]
fn expect_failure(step: Step, nodes: &[u64], part: &str) {
    let Step::Fail(failure) = step else { panic!("{step:?}") };
    assert_eq!(failure.nodes, nodes);
    assert!(failure.why.contains(part), "{}", failure.why);
}

#[test]
fn each_node_gets_its_open_arcs_and_the_keyspaces_once() {
    let uploads = World::new(&[], Preparing).attempt.uploads(77, true);
    let listed = |upload: &peer::Upload| (upload.shard, upload.keyspaces.len());
    assert_eq!(uploads[&2].iter().map(listed).collect::<Vec<_>>(), [(1, 1), (2, 0)]);
    let last = &uploads[&3][0];
    assert_eq!((last.start, last.end, last.index, last.hash_seed), (20, 0, 5, 77));
    assert!(last.may_upload && last.folder.ends_with(&format!("-c/base/{VERSION:020}")));
    let resumed = World::new(&[1, 3], Preparing).attempt;
    let uploads = resumed.uploads(77, true);
    assert_eq!((resumed.arcs_done(), uploads.len(), listed(&uploads[&2][0])), (2, 1, (2, 1)));
}

#[test]
fn uploads_begin_once_all_checkpoints_exist() {
    let mut world = World::new(&[], Uploading);
    world.status(2).set_state(Preparing);
    assert_eq!(world.round(SECOND, false), Step::Wait);
    world.status(2).set_state(Uploading);
    assert_eq!(world.round(SECOND, false), Step::AllowUploads);
    assert_eq!(world.round(SECOND, true), Step::Wait);
}

#[test]
fn statuses_of_other_bases_and_nodes_do_not_count() {
    let edits: [fn(&mut peer::UploadStatus); 3] =
        [|it| it.version -= 1, |it| it.url.push('2'), |it| it.shard = 1];
    for edit in edits {
        let mut world = World::new(&[], Uploading);
        world.status(3).set_state(Failed);
        edit(world.status(3));
        assert_eq!(world.round(SECOND, false), Step::Wait);
        expect_failure(world.round(4 * SECOND, false), &[3], "lacks the upload");
    }
}

#[test]
fn a_failed_upload_ends_the_attempt() {
    let mut world = World::new(&[], Uploading);
    world.finish(1);
    world.status(3).set_state(Failed);
    world.status(3).message = "a table is damaged".to_owned();
    expect_failure(world.round(SECOND, true), &[3], "n3 cannot upload s3: a table is damaged");
}

#[test]
fn a_node_that_owes_a_checkpoint_may_be_silent_only_briefly() {
    let mut world = World::new(&[], Preparing);
    world.silence(2);
    assert_eq!(world.round(4 * SECOND, false), Step::Wait);
    expect_failure(world.round(SECOND, false), &[2], "n2 has not answered for 5 s: not connected");
}

#[test]
fn a_node_with_a_checkpoint_may_restart() {
    let mut world = World::new(&[], Uploading);
    world.round(SECOND, true);
    let report = world.reports[&3].clone();
    world.silence(3);
    assert_eq!(world.round(SILENT_MAX - SECOND, true), Step::Wait);
    assert_eq!(world.attempt.progress(1).unwrap().message, "n3 does not answer: not connected");
    world.reports.insert(3, report);
    assert_eq!(world.round(SECOND, true), Step::Wait);
    assert_eq!(world.attempt.progress(1).unwrap().message, "");
    world.silence(3);
    expect_failure(world.round(SILENT_MAX, true), &[3], "for 120 s");
}

#[test]
fn a_new_controller_waits_for_a_restart_too() {
    let mut world = World::new(&[], Uploading);
    world.silence(3);
    assert_eq!(world.round(SILENT_MAX - SECOND, true), Step::Wait);
}

#[test]
fn collecting_lasts_as_long_as_checkpoints_arrive() {
    let mut world = World::new(&[], Preparing);
    world.round(SECOND, false);
    for shard in [1, 2] {
        world.status(shard).set_state(Uploading);
        assert_eq!(world.round(CHECKPOINT_GAP_MAX, false), Step::Wait);
    }
    expect_failure(world.round(CHECKPOINT_GAP_MAX, false), &[3], "no checkpoint of s3");
}

#[test]
fn uploaded_arcs_are_recorded_until_they_are_closed() {
    let mut world = World::new(&[], Uploading);
    world.finish(1);
    world.finish(3);
    let arcs = [1, 3].map(|shard| (shard, world.status(shard).arc.clone())).to_vec();
    let expected = Step::Record(arcs, Totals { arcs: 2, records: 4, bytes: 60, stored_bytes: 18 });
    assert_eq!(world.round(SECOND, true), expected);
    assert_eq!(world.round(SECOND, true), expected, "the write failed");
    world.attempt.close(1);
    world.attempt.close(3);
    assert_eq!(world.round(SECOND, true), Step::Wait);
    world.attempt.close(2);
    assert_eq!(world.round(2 * QUEUED_MAX, true), Step::Wait, "the manifest has its own limit");
    assert_eq!(world.attempt.progress(1), None);
}

#[test]
fn large_results_are_recorded_in_several_writes() {
    let mut world = World::new(&[], Uploading);
    world.finish(1);
    world.finish(2);
    let padded = [world.status(1).arc.to_vec(), vec![b' '; ARC_BYTES_PER_WRITE_MAX]].concat();
    world.status(1).arc = padded.into();
    let Step::Record(arcs, totals) = world.round(SECOND, true) else { panic!("no arc") };
    assert_eq!((arcs.len(), totals.arcs), (1, 1));
}

#[test]
fn a_result_for_another_arc_is_refused() {
    let mut world = World::new(&[], Uploading);
    world.finish(1);
    world.finish(3);
    world.status(3).arc = world.status(1).arc.clone();
    expect_failure(world.round(SECOND, true), &[3], "invalid result for s3");
}

#[test]
fn all_arcs_need_the_controllers_key() {
    let mut world = World::new(&[], Uploading);
    world.status(3).key_id = "b".to_owned();
    expect_failure(world.round(SECOND, false), &[3], "with key b, the controller with no key");
    let mut world = World::new(&[], Uploading);
    world.attempt.plan.key_id = "a".to_owned();
    world.status(3).key_id = "a".to_owned();
    // Before uploads are allowed, or n2 would store its arcs unencrypted.
    expect_failure(world.round(SECOND, false), &[2], "with no key, the controller with key a");
}

#[test]
fn a_bucket_that_is_away_blocks_for_an_hour_without_progress() {
    let mut world = World::new(&[], Uploading);
    world.status(2).message = "cannot reach it".to_owned();
    world.round(SECOND, true);
    assert_eq!(world.round(BLOCKED_MAX - SECOND, true), Step::Wait);
    assert_eq!(world.attempt.progress(1).unwrap().message, "n2 waits with s2: cannot reach it");
    world.status(3).records += 1;
    assert_eq!(world.round(SECOND, true), Step::Wait);
    expect_failure(world.round(BLOCKED_MAX, true), &[2], "for an hour: n2 waits with s2");
}

#[test]
fn uploads_may_wait_a_day_for_their_turn() {
    let mut world = World::new(&[], Uploading);
    world.round(SECOND, true);
    assert_eq!(world.round(QUEUED_MAX - SECOND, true), Step::Wait);
    expect_failure(world.round(SECOND, true), &[], "for a day");
}

#[test]
fn the_estimate_never_falls_below_the_progress() {
    let mut world = World::new(&[], Uploading);
    world.finish(1);
    world.status(2).bytes = 250;
    world.round(SECOND, true);
    let progress = world.attempt.progress(4).unwrap();
    assert_eq!((progress.as_of, progress.bytes, progress.bytes_all), ((4, 0), 280, 380));
}

#[test]
fn rounds_slow_down_as_an_attempt_lasts() {
    let World { attempt, now, .. } = World::new(&[], Preparing);
    assert_eq!(attempt.pause(true, now), PAUSE_MIN);
    assert_eq!(attempt.pause(false, now + 60 * SECOND), COLLECTING_PAUSE_MAX);
    assert_eq!(attempt.pause(true, now + 60 * SECOND), PAUSE_MAX);
}
