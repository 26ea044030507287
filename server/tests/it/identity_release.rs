//! Tests the record of the release that last used a data directory, and its marked version.

use std::path::Path;
use std::sync::Arc;

use coracle_proto::formats::{FLOOR, NEWEST};
use coracle_proto::peer::Adopt;
use coracle_proto::v1;
use coracle_raft::types::NodeId;
use coracle_server::node::data_dir::DataDir;
use coracle_server_base::identity::{ClusterId, Error, Identity, Locking, OpenedDir};
use coracle_server_base::release::Release;
use coracle_server_control::IdentityStore;
use coracle_storage_env::Fs;
use coracle_storage_env::fs::faulty::{FaultyFs, Loss};
use coracle_storage_env::fs::{read_file, write_file_atomic};

const RECORD: &str = "/data/VERSION";

/// Starts as `version`, and adopts an identity if there is none.
fn start(fs: &FaultyFs, version: &str) -> Result<Identity, Error> {
    let release = Release::parse(version).unwrap();
    let cluster = ClusterId::parse("0b6b2a3e-1c7d-4f00-8a11-5e5e5e5e5e5e").unwrap();
    match Identity::open_as(Arc::new(fs.clone()), Path::new("/data"), Locking::None, release)? {
        OpenedDir::Fresh(fresh) => fresh.adopt(cluster, NodeId(3), 99),
        OpenedDir::Existing(identity) => Ok(identity),
    }
}

fn files(fs: &FaultyFs) -> Vec<(String, Vec<u8>)> {
    let dir = Path::new("/data");
    let with_content = |name: String| {
        let content = read_file(fs, &dir.join(&name)).unwrap();
        (name, content)
    };
    fs.read_dir(dir).unwrap().into_iter().map(with_content).collect()
}

#[track_caller]
fn assert_refused(fs: &FaultyFs, version: &str, last: &str, step: &str) {
    let before = files(fs);
    let error = start(fs, version).unwrap_err().to_string();
    assert!(error.contains(&format!("last used by version {last} ")), "{error}");
    assert!(error.contains(&format!("install {step} first")), "{error}");
    assert_eq!(files(fs), before, "a refused start changes nothing");
}

fn last_release(fs: &FaultyFs) -> String {
    let (_, release) = Identity::last_use(fs, Path::new("/data")).unwrap().unwrap();
    release.to_string()
}

#[test]
fn directory_skips_releases_upwards_and_goes_back_one_minor_version_at_a_time() {
    for (first, next) in [("0.1.0", "0.4.0"), ("0.2.0", "0.4.0"), ("0.3.0", "2.1.0")] {
        let fs = FaultyFs::new(1);
        start(&fs, first).unwrap();
        start(&fs, next).unwrap();
        assert_eq!(last_release(&fs), next);
    }
    let fs = FaultyFs::new(1);
    start(&fs, "0.6.2").unwrap();
    assert_refused(&fs, "0.4.9", "0.6.2", "0.5");
    for version in ["0.5.0", "0.6.3", "0.5.0", "0.4.0"] {
        start(&fs, version).unwrap();
    }
    // A rollback raises the start count within one run.
    start(&fs, "0.5.0").unwrap().record_rollback(50, &[], 1).unwrap();
    assert_eq!(last_release(&fs), "0.5.0");
}

#[test]
fn starts_without_a_record_are_those_of_the_first_release() {
    let fs = FaultyFs::new(1);
    start(&fs, "0.2.0").unwrap();
    fs.remove_file(Path::new(RECORD)).unwrap();
    assert_eq!(last_release(&fs), "0.1.0");

    // After a downgrade, 0.1.0 counts its start and leaves the record as it is.
    start(&fs, "0.2.0").unwrap();
    let record = read_file(&fs, Path::new(RECORD)).unwrap();
    start(&fs, "0.1.0").unwrap();
    write_file_atomic(&fs, Path::new(RECORD), &record).unwrap();
    assert_eq!(last_release(&fs), "0.1.0");
}

#[test]
fn crash_never_makes_a_directory_look_like_the_first_release() {
    for loss in [Loss::All, Loss::Subset, Loss::Nothing] {
        for op in 1.. {
            let fs = FaultyFs::new(op);
            fs.crash_at(op);
            let _ = start(&fs, "0.7.0").and_then(|_| start(&fs, "0.8.0"));
            if !fs.crashed() {
                assert!(op > 10, "only {op} operations");
                break;
            }
            let fs = fs.crash(loss);
            let last_use = Identity::last_use(&fs, Path::new("/data")).unwrap();
            assert!(last_use.is_none_or(|(_, last)| last != Release::FIRST), "{op}, {loss:?}");
            start(&fs, "0.8.0").unwrap_or_else(|why| panic!("{op}, {loss:?}: {why}"));
        }
    }
}

#[test]
fn crash_while_marking_leaves_a_directory_that_opens_and_loses_no_confirmed_mark() {
    for loss in [Loss::All, Loss::Subset, Loss::Nothing] {
        for op in 1.. {
            let fs = FaultyFs::new(op);
            let mut identity = start(&fs, "0.7.0").unwrap();
            identity.record_start(7, 100).unwrap();
            fs.crash_at(fs.ops() + op);
            let is_confirmed = identity.mark_version(NEWEST).is_ok();
            assert_eq!(identity.marked_version() == NEWEST, is_confirmed, "{op}, {loss:?}");
            let (has_crashed, fs) = (fs.crashed(), fs.crash(loss));
            let mut identity = start(&fs, "0.7.0").unwrap();
            assert!(identity.marked_version() == NEWEST || !is_confirmed, "{op}, {loss:?}");
            identity.mark_version(NEWEST).unwrap();
            let before = files(&fs);
            assert!(matches!(start(&fs, "0.6.0"), Err(Error::Format { newest: FLOOR, .. })));
            assert_eq!(files(&fs), before, "a refused start changes nothing");
            if !has_crashed {
                assert!(op > 10, "only {op} operations");
                break;
            }
        }
    }
}

#[test]
fn a_start_raises_an_old_mark_to_the_floor() {
    let (fs, dir) = (FaultyFs::new(1), Path::new("/data"));
    assert!(!Identity::is_below_floor(&fs, dir), "a new node has no mark");
    start(&fs, "0.1.0").unwrap();
    assert!(Identity::is_below_floor(&fs, dir));
    assert_eq!(start(&fs, "0.7.0").unwrap().marked_version(), FLOOR);
    assert!(!Identity::is_below_floor(&fs.crash(Loss::All), dir));
}

#[test]
fn a_new_node_joins_no_cluster_below_the_floor() {
    let fs = FaultyFs::new(1);
    let data_dir = DataDir::open(Arc::new(fs.clone()), Path::new("/data"), Locking::None).unwrap();
    let adopt = |active_version| {
        let cluster_id = "0b6b2a3e-1c7d-4f00-8a11-5e5e5e5e5e5e".to_owned();
        data_dir.adopt(&Adopt { cluster_id, node: 3, active_version, ..Default::default() })
    };
    data_dir.join_nonce(7).unwrap();
    let before = files(&fs);
    // A map that no release has finalized has version 0.
    for version in [0, FLOOR - 1] {
        let error = adopt(version).unwrap_err();
        assert!(error.contains(&format!("at active version {version}:")), "{error}");
        assert!(error.contains("run `coracle upgrade finalize` there"), "{error}");
        assert_eq!(files(&fs), before, "a refused join changes nothing");
        assert_eq!(data_dir.node_identity(), None);
    }
    adopt(FLOOR).expect("the same process joins once the cluster is finalized");
    assert_eq!(data_dir.marked_version(), FLOOR);
}

#[test]
fn restored_directory_is_marked_before_it_stores_a_finalized_map() {
    let fs = FaultyFs::new(1);
    let own = env!("CARGO_PKG_VERSION");
    assert_eq!(start(&fs, own).unwrap().marked_version(), 1);
    let data_dir = DataDir::open(Arc::new(fs.clone()), Path::new("/data"), Locking::None).unwrap();
    data_dir.record_start(7, 100, &[]).unwrap();
    assert!(data_dir.save_map(&v1::ShardMap { active_version: NEWEST, ..Default::default() }));
    assert_eq!(start(&fs.crash(Loss::All), own).unwrap().marked_version(), NEWEST);
}
