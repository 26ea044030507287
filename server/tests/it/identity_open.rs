//! Tests a data directory's identity: which directories open, the errors for the others, and that
//! no crash reuses a start count.

use std::io;
use std::path::Path;
use std::sync::Arc;

use coracle_proto::formats::NEWEST;
use coracle_proto::v1;
use coracle_raft::types::NodeId;
use coracle_server::node::data_dir::DataDir;
use coracle_server_base::identity::{
    ClusterId, Error, FreshDir, Identity, Locking, OpenedDir, Start,
};
use coracle_server_control::IdentityStore;
use coracle_storage_env::fs::faulty::{FaultyFs, Loss};
use coracle_storage_env::fs::{read_file, write_file_atomic};
use coracle_storage_env::{Fs, OpenMode, RealFs};
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::hooked_fs::{FsCall, hooked};

const DIR: &str = "/srv/data";

fn cluster() -> ClusterId {
    ClusterId::parse("0b6b2a3e-1c7d-4f00-8a11-5e5e5e5e5e5e").expect("an id")
}

fn open(fs: &FaultyFs) -> Result<OpenedDir, Error> {
    Identity::open(Arc::new(fs.clone()), Path::new(DIR), Locking::None)
}

fn fresh(opened: OpenedDir) -> FreshDir {
    match opened {
        OpenedDir::Fresh(fresh) => fresh,
        OpenedDir::Existing(identity) => panic!("already {identity:?}"),
    }
}

fn existing(opened: OpenedDir) -> Identity {
    match opened {
        OpenedDir::Existing(identity) => identity,
        OpenedDir::Fresh(fresh) => panic!("nobody's: {fresh:?}"),
    }
}

fn adopted() -> FaultyFs {
    let fs = FaultyFs::new(7);
    fresh(open(&fs).expect("opens")).adopt(cluster(), NodeId(3), 99).expect("adopts");
    fs
}

fn refused(fs: &FaultyFs) -> Error {
    open(fs).expect_err("the directory is refused")
}

fn put(fs: &FaultyFs, path: &str) {
    let file = fs.open(Path::new(path), OpenMode::CreateNew).expect("creates");
    file.write_at(b"x", 0).expect("writes");
}

#[test]
fn an_identity_stays_and_every_start_is_counted() {
    let fs = FaultyFs::new(1);
    let identity =
        fresh(open(&fs).expect("opens")).adopt(cluster(), NodeId(3), 99).expect("adopts");
    assert_eq!(identity.start_count(), 1);
    drop(identity);
    for start in 2..5 {
        let identity = existing(open(&fs).expect("opens"));
        assert_eq!(identity.cluster_id(), &cluster());
        assert_eq!((identity.node_id(), identity.hash_seed()), (NodeId(3), 99));
        assert_eq!(identity.start_count(), start);
    }
}

/// Golden: future releases must read this file.
#[test]
fn the_file_is_text() {
    let bytes = read_file(&adopted(), &Path::new(DIR).join("IDENTITY")).expect("reads");
    assert_eq!(
        String::from_utf8(bytes).expect("text"),
        "# Who this node is. Written by the node at every start; never copy or edit it.\n\
         format = 1\n\
         cluster = 0b6b2a3e-1c7d-4f00-8a11-5e5e5e5e5e5e\n\
         node = 3\n\
         hash_seed = 99\n\
         start_count = 1\n\
         crc = e2805066\n"
    );
}

/// Crashes at every disk operation of two starts, losing, keeping or tearing unsynced writes. The
/// directory must reopen and never repeat a returned start count.
#[test]
fn crash_never_loses_an_identity_or_reuses_a_start_count() {
    let losses = [Loss::All, Loss::Subset, Loss::Nothing];
    let mut crashes = 0;
    for loss in losses {
        for op in 1.. {
            let fs = FaultyFs::new(op);
            fs.crash_at(op);
            let shown = start_twice(&fs);
            if !fs.crashed() {
                assert_eq!(shown, Some(2), "both starts succeeded");
                break;
            }
            crashes += 1;
            let after = fs.crash(loss);
            match (open(&after).expect("a crash damages nothing"), shown) {
                (OpenedDir::Existing(identity), shown) => {
                    assert_eq!(identity.node_id(), NodeId(3));
                    assert!(Some(identity.start_count()) > shown, "op {op}, {loss:?}");
                }
                (OpenedDir::Fresh(_), shown) => {
                    assert_eq!(shown, None, "op {op}, {loss:?}: an identity was lost");
                }
            }
        }
    }
    assert!(crashes > 3 * 10, "only {crashes} crashes: is the machine ever killed?");
}

/// Adopts an identity and restarts once; returns the last start count returned.
fn start_twice(fs: &FaultyFs) -> Option<u64> {
    let Ok(OpenedDir::Fresh(fresh)) = open(fs) else {
        return None;
    };
    let first = fresh.adopt(cluster(), NodeId(3), 99).ok()?.start_count();
    match open(fs) {
        Ok(OpenedDir::Existing(identity)) => Some(identity.start_count()),
        _ => Some(first),
    }
}

#[test]
fn unrelated_directory_is_left_untouched() {
    let fs = FaultyFs::new(1);
    fs.create_dir_all(Path::new(DIR)).expect("creates");
    for name in ["a.txt", "b.txt", "c.txt", "d.txt"] {
        put(&fs, &format!("{DIR}/{name}"));
    }
    assert_eq!(
        refused(&fs).to_string(),
        "/srv/data is not a data directory of Coracle: it holds a.txt, b.txt, c.txt and 1 more, and \
         no IDENTITY; name an empty or new directory with --data-dir"
    );
    assert_eq!(fs.read_dir(Path::new(DIR)).expect("lists").len(), 4, "no file was created");
}

#[test]
fn leftovers_of_a_start_or_mkfs_are_accepted() {
    let fs = FaultyFs::new(1);
    fs.create_dir_all(&Path::new(DIR).join("lost+found")).expect("creates");
    for name in ["LOCK", "IDENTITY.new", "PROBE", "PEERS", "INIT"] {
        put(&fs, &format!("{DIR}/{name}"));
    }
    fresh(open(&fs).expect("opens")).adopt(cluster(), NodeId(1), 0).expect("adopts");
}

#[test]
fn data_without_an_identity_is_refused() {
    let fs = FaultyFs::new(1);
    fs.create_dir_all(&Path::new(DIR).join("log")).expect("creates");
    let error = refused(&fs);
    assert!(matches!(error, Error::MissingIdentity { .. }), "{error}");
    assert!(error.to_string().contains("holds log but no IDENTITY"), "{error}");
}

#[test]
fn every_flipped_bit_is_found() {
    let path = Path::new(DIR).join("IDENTITY");
    let len = read_file(&adopted(), &path).expect("reads").len() as u64;
    for offset in 0..len {
        let fs = adopted();
        fs.flip_bit(&path, offset, (offset % 8) as u8);
        let error = refused(&fs);
        assert!(matches!(error, Error::Damaged { .. }), "byte {offset}: {error}");
    }
    let fs = adopted();
    fs.flip_bit(&path, 90, 0);
    assert_eq!(
        refused(&fs).to_string(),
        "/srv/data/IDENTITY is damaged: its checksum does not match. Start this node empty in a new \
         directory: its cluster rebuilds its replicas"
    );
}

#[test]
fn every_truncation_is_found() {
    let path = Path::new(DIR).join("IDENTITY");
    let whole = read_file(&adopted(), &path).expect("reads");
    for len in 0..whole.len() {
        let fs = adopted();
        write_file_atomic(&fs, &path, &whole[..len]).expect("writes");
        assert!(matches!(refused(&fs), Error::Damaged { .. }), "{len} bytes");
    }
}

fn rewrite(fs: &FaultyFs, from: &str, to: &str) {
    let path = Path::new(DIR).join("IDENTITY");
    let text = String::from_utf8(read_file(fs, &path).expect("reads")).expect("text");
    let (body, _) = text.rsplit_once("crc = ").expect("a checksum");
    assert!(body.contains(from));
    let body = body.replace(from, to);
    let whole = format!("{body}crc = {:08x}\n", crc32fast::hash(body.as_bytes()));
    write_file_atomic(fs, &path, whole.as_bytes()).expect("writes");
}

#[test]
fn newer_format_is_refused() {
    let fs = adopted();
    let newer = NEWEST + 1;
    rewrite(&fs, "format = 1\n", &format!("format = {newer}\nshape = round\n"));
    assert_eq!(
        refused(&fs).to_string(),
        format!(
            "/srv/data/IDENTITY has format {newer}, this program reads up to {NEWEST}: start the \
             newer release that wrote it"
        )
    );
}

#[test]
fn invalid_fields_are_damage() {
    for (from, to, why) in [
        ("node = 3\n", "", "node is missing"),
        ("node = 3\n", "node = x\n", "node is \"x\", not a number"),
        ("cluster = 0b6", "cluster = 0B6", "is not a valid cluster id"),
        ("hash_seed = 99\n", "hash_seed = 99\nextra = 1\n", "start_count is missing"),
        ("start_count = 1\n", "start_count = 1\nextra = 1\n", "extra does not belong there"),
        ("node = 3\n", "node 3\n", "is not \"key = value\""),
    ] {
        let fs = adopted();
        rewrite(&fs, from, to);
        let error = refused(&fs).to_string();
        assert!(error.contains(why), "{error}");
    }
}

#[test]
fn another_cluster_or_node_is_refused() {
    let identity = existing(open(&adopted()).expect("opens"));
    identity.check_matches(Some(&cluster()), Some(NodeId(3))).expect("the identity matches");
    identity.check_matches(None, None).expect("any");
    let other = ClusterId::parse("ffffffff-1c7d-4f00-8a11-5e5e5e5e5e5e").expect("an id");
    let error = identity.check_matches(Some(&other), None).expect_err("another cluster");
    assert_eq!(
        error.to_string(),
        "/srv/data belongs to cluster 0b6b2a3e-1c7d-4f00-8a11-5e5e5e5e5e5e, not to \
         ffffffff-1c7d-4f00-8a11-5e5e5e5e5e5e: --data-dir or --join is wrong. A node never changes \
         its cluster; to join this one, start it in an empty directory"
    );
    let error = identity.check_matches(None, Some(NodeId(4))).expect_err("another node");
    assert_eq!(
        error.to_string(),
        "/srv/data belongs to node n3, not to n4: --data-dir is wrong, or the directory was copied. \
         A copy must never run; start n4 in its own directory"
    );
}

#[test]
fn full_disk_is_reported_before_and_after_adoption() {
    let fs = FaultyFs::new(1);
    fs.set_capacity(10);
    assert!(matches!(refused(&fs), Error::Full { .. }));
    let fs = adopted();
    fs.set_capacity(fs.used_bytes());
    let error = refused(&fs);
    assert!(error.to_string().contains("the disk is full: free some space"), "{error}");
    fs.set_capacity(1 << 20);
    assert_eq!(existing(open(&fs).expect("opens")).start_count(), 2, "nothing was changed");
}

#[test]
fn start_proceeds_on_a_full_disk() {
    let fs = adopted();
    let mut identity = existing(open(&fs).expect("opens"));
    fs.set_capacity(fs.used_bytes());
    identity.record_start(7, 100).expect("a node starts on a full disk");
    assert_eq!(identity.starts().current.incarnation, 7);
}

/// A directory of the first release has no start history. Its original was upgraded, and ran as
/// start 2.
#[test]
fn failed_start_does_not_hide_the_rollback_of_a_directory_without_history() {
    let fs = adopted();
    // This start fails before it opens the log.
    drop(existing(open(&fs).expect("opens")));
    let mut identity = existing(open(&fs).expect("opens"));
    identity.record_start(7, 100).expect("a healthy disk");
    let is_rolled_back = |start_count, log_end| {
        let reported = Start { start_count, incarnation: 9, log_end };
        identity.starts().detect_rollback(&[reported]).is_some()
    };
    assert!(is_rolled_back(2, 200));
    assert!(!is_rolled_back(2, 100), "no batch is missing");
    assert!(!is_rolled_back(1, 200), "starts before the history are ignored");
}

#[test]
fn init_plan_is_removed_after_bootstrap() {
    let home = DataDir::open(Arc::new(adopted()), Path::new(DIR), Locking::None).expect("opens");
    home.store_plan(b"plan").expect("writes");
    for (epoch, forming, is_left) in [(1, true, true), (2, true, true), (3, false, false)] {
        let shards = vec![v1::Shard { forming, ..Default::default() }];
        home.save_map(&v1::ShardMap { epoch, shards, ..Default::default() });
        assert_eq!(home.plan().is_some(), is_left, "epoch {epoch}");
    }
    // The first release kept the plan. A node that requested it during this start would adopt an
    // old identity.
    home.store_plan(b"plan").expect("writes");
    assert_eq!(home.plan(), None);
}

#[test]
fn cluster_ids_look_like_uuids_and_come_from_the_seed() {
    let id = |seed| ClusterId::generate(&mut StdRng::seed_from_u64(seed));
    assert_eq!(id(1), id(1));
    assert_ne!(id(1), id(2));
    for seed in 0..100 {
        let id = id(seed);
        assert_eq!(ClusterId::parse(id.as_str()), Some(id.clone()), "{id}");
        assert_eq!(id.as_str().as_bytes()[14], b'4', "{id}");
        assert!(b"89ab".contains(&id.as_str().as_bytes()[19]), "{id}");
    }
    for wrong in ["", "0b6b2a3e1c7d4f008a115e5e5e5e5e5e", "0B6b2a3e-1c7d-4f00-8a11-5e5e5e5e5e5e"] {
        assert_eq!(ClusterId::parse(wrong), None, "{wrong}");
    }
}

#[test]
fn one_process_at_a_time_on_a_real_disk() {
    let scratch = tempfile::tempdir().expect("a scratch directory");
    let dir = scratch.path().join("a/b");
    let open = || Identity::open(Arc::new(RealFs), &dir, Locking::Process);
    let held = fresh(open().expect("opens"));
    let error = open().expect_err("in use");
    let process = format!("is in use by process {}: stop it first", std::process::id());
    assert!(error.to_string().contains(&process), "{error}");
    let held = held.adopt(cluster(), NodeId(3), 99).expect("adopts");
    assert!(matches!(open(), Err(Error::InUse { .. })), "the identity keeps the lock");
    drop(held);
    assert_eq!(existing(open().expect("opens")).start_count(), 2);
}

/// Uses a fake file system, because root can write anywhere.
#[test]
fn unwritable_directory_is_reported() {
    for (kind, says) in [
        (io::ErrorKind::ReadOnlyFilesystem, "remount it writable"),
        (io::ErrorKind::PermissionDenied, "(chown)"),
    ] {
        let fs = failing_fs(FaultyFs::new(1), "", kind);
        let error = Identity::open(fs, Path::new(DIR), Locking::None).expect_err("not writable");
        assert!(matches!(error, Error::ReadOnly { .. }), "{error}");
        assert!(error.to_string().contains(says), "{error}");
    }
}

/// Treating the error as a missing file would give the directory to another node, or start a
/// refused one.
#[test]
fn io_error_is_not_treated_as_a_missing_file() {
    for name in ["IDENTITY", "REFUSED", "STARTS"] {
        let fs = failing_fs(adopted(), name, io::ErrorKind::Other);
        let error = Identity::open(fs, Path::new(DIR), Locking::None).expect_err("an I/O error");
        assert!(matches!(&error, Error::Io { path, .. } if path.ends_with(name)), "{error}");
    }
}

/// Returns a file system that cannot create files, and fails the existence check for one name.
fn failing_fs(disk: FaultyFs, name: &'static str, kind: io::ErrorKind) -> Arc<dyn Fs> {
    hooked(disk, move |call, path| match call {
        FsCall::OpenToWrite => Err(kind.into()),
        FsCall::Exists if !name.is_empty() && path.ends_with(name) => Err(kind.into()),
        _ => Ok(()),
    })
}
