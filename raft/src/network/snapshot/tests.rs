//! Tests passes between a sender and a receiver, with interruptions and purges between them.

use std::sync::atomic::AtomicUsize;

use bytes::Bytes;
use coracle_storage::ReplicaId;
use coracle_storage::state::{CHUNK_BYTES, checkpoint};
use coracle_storage_env::fs::faulty::{FaultyFs, FsOp, Loss};
use coracle_storage_env::fs::{create_dir_durable, read_file, write_file_atomic};
use coracle_storage_env::testing::VirtualExec;

use super::*;
use crate::network::message::{PeerRequest, PeerResponse};
use crate::network::transport::{Address, Lane, ResponseFuture, Transport, TransportError};
use crate::room::SnapshotRoom;
use crate::types::{NodeId, Position, log_id};

const STORE: &str = "/shards/1";
const STAGED: &str = "/shards/1.staged";
const FILE_BYTES: u64 = 100;

/// Called before each request with its number. Returning false loses it, and all later ones.
type Hook = Box<dyn Fn(usize) -> bool + Send + Sync>;

fn side(fs: &FaultyFs) -> Arc<Snapshots> {
    create_dir_durable(fs, Path::new(STORE)).unwrap();
    let slots = Arc::new(SnapshotSlots { resumes: true.into(), ..SnapshotSlots::default() });
    let (fs, exec) = (Arc::new(fs.clone()), Arc::new(VirtualExec::default()));
    Arc::new(Snapshots::new(fs, exec, slots, ShardId(1), Path::new(STORE), 0))
}

/// A link to a receiver, which swaps in what it has received.
struct Link {
    receiver: Arc<Snapshots>,
    requests: AtomicUsize,
    hook: Hook,
}

impl Transport for Link {
    fn ask(&self, _: Address, _: Lane, request: Bytes, _: Duration) -> ResponseFuture {
        let arrives = (self.hook)(self.requests.fetch_add(1, Ordering::SeqCst));
        let receiver = self.receiver.clone();
        Box::pin(async move {
            let response = match PeerRequest::decode(request).unwrap() {
                _ if !arrives => return Err(TransportError::Unreachable("cut".to_owned())),
                PeerRequest::SnapshotEnd { vote, transfer } => {
                    let SnapshotData::Received(dir) =
                        receiver.end(transfer).await.unwrap().snapshot
                    else {
                        panic!("nothing was received")
                    };
                    checkpoint::swap_in(&*dir.fs, &dir.path, Path::new(STORE)).unwrap();
                    PeerResponse::SnapshotInstalled(vote)
                }
                request => receiver.receive(request, SnapshotRoom::default()).await,
            };
            Ok(response.encode())
        })
    }
}

struct Pair {
    disks: [FaultyFs; 2],
    sender: Arc<Snapshots>,
    receiver: Arc<Snapshots>,
    checkpoints: AtomicUsize,
    file_bytes: u64,
}

impl Pair {
    fn new(file_bytes: u64) -> Pair {
        let disks = [FaultyFs::new(1), FaultyFs::new(2)];
        let [sender, receiver] = disks.each_ref().map(side);
        Pair { disks, sender, receiver, checkpoints: AtomicUsize::new(0), file_bytes }
    }

    fn restart_receiver(&mut self, loss: Loss) {
        self.disks[1] = self.disks[1].crash(loss);
        checkpoint::recover(&self.disks[1], Path::new("/shards")).unwrap();
        self.receiver = side(&self.disks[1]);
    }

    /// Sends a checkpoint at `index` with one file for each byte of `fills`, and returns whether
    /// it was installed.
    async fn send(&self, index: u64, fills: &[u8], hook: Hook) -> bool {
        let number = self.checkpoints.fetch_add(1, Ordering::SeqCst);
        let (disk, path) = (&self.disks[0], PathBuf::from(format!("/checkpoint-{number}")));
        disk.create_dir_all(&path).unwrap();
        let file =
            |(at, fill): (usize, &u8)| (format!("{at}.sst"), vec![*fill; self.file_bytes as usize]);
        let files: Vec<(String, Vec<u8>)> = fills.iter().enumerate().map(file).collect();
        for (name, content) in &files {
            write_file_atomic(disk, &path.join(name), content).unwrap();
        }
        let dir = CheckpointDir::new(self.sender.fs.clone(), self.sender.exec.clone(), path, None);
        let last_log_id = Some(log_id(Position { term: 1, index }));
        let meta = SnapshotMeta { last_log_id, ..SnapshotMeta::default() };
        let snapshot = Snapshot { meta, snapshot: SnapshotData::Checkpoint(Arc::new(dir)) };
        let link = Link { receiver: self.receiver.clone(), requests: AtomicUsize::new(0), hook };
        let to = Address { node: NodeId(2), shard: ShardId(1), replica: ReplicaId(2) };
        let (vote, mut attempts) = (Vote::new_committed(1, 7), 0);
        let sent = self.sender.send(&link, to, vote, snapshot, &mut attempts).await;
        if sent.is_ok() {
            assert_eq!(self.disks[1].read_dir(Path::new("/shards")).unwrap(), ["1"]);
            assert_eq!(self.disks[1].read_dir(Path::new(STORE)).unwrap().len(), files.len());
            for (name, content) in files {
                assert!(
                    read_file(&self.disks[1], &Path::new(STORE).join(name)).unwrap() == content
                );
            }
        }
        sent.is_ok()
    }

    /// Returns a hook that purges all of the log that may go, before the request `at`.
    fn purge_at(&self, at: usize, upto: u64) -> Hook {
        let sender = self.sender.clone();
        Box::new(move |request| {
            if request == at {
                assert!(sender.retained(0, false).is_some(), "a short log waits for every pass");
                sender.note_purge(sender.retained(upto - 1, true).unwrap_or(upto));
            }
            true
        })
    }

    /// Returns the numbers of whole files that were sent and reused.
    fn files(&self) -> [u64; 2] {
        let slots = &self.sender.slots;
        [&slots.sent_bytes, &slots.reused_bytes]
            .map(|it| it.load(Ordering::SeqCst) / self.file_bytes)
    }
}

fn cut_at(at: usize) -> Hook {
    Box::new(move |request| request < at)
}

fn intact() -> Hook {
    Box::new(|_| true)
}

/// The offer and the list are followed by two questions for each file, with its chunks in between.
#[tokio::test(start_paused = true)]
async fn a_transfer_that_is_cut_at_any_request_resumes() {
    for loss in [None, Some(Loss::All), Some(Loss::Subset), Some(Loss::Nothing)] {
        for cut in 1..=10_usize {
            let mut pair = Pair::new(CHUNK_BYTES + 1);
            assert!(!pair.send(7, &[1, 2], cut_at(cut)).await);
            if let Some(loss) = loss {
                pair.restart_receiver(loss);
            }
            assert!(pair.send(7, &[1, 2], intact()).await, "{cut} {loss:?}");
            assert_eq!(pair.files()[1], cut.saturating_sub(2) as u64 / 4, "{cut} {loss:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_receiver_advances_only_while_it_may_be_syncing() {
    // The question before a file, its chunk, and the question after it.
    for (cut, is_advancing) in [(2, false), (3, false), (4, true)] {
        let pair = Pair::new(FILE_BYTES);
        let mut sending = std::pin::pin!(pair.send(7, &[1], cut_at(cut)));
        tokio::time::timeout(2 * CHUNK_TIMEOUT, &mut sending).await.expect_err("it still retries");
        assert_eq!(pair.sender.is_advancing(2), is_advancing, "{cut}");
    }
}

#[tokio::test(start_paused = true)]
async fn another_senders_file_of_the_same_name_and_length_is_not_reused() {
    let mut pair = Pair::new(FILE_BYTES);
    assert!(!pair.send(7, &[1, 2, 3, 4], cut_at(14)).await);
    pair.sender = side(&pair.disks[0]);
    assert!(pair.send(8, &[1, 9, 3], intact()).await);
    assert_eq!(pair.files(), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn the_first_byte_is_sent_after_reading_two_files() {
    let pair = Pair::new(FILE_BYTES);
    let reads = Arc::new(Mutex::new(BTreeMap::<PathBuf, usize>::new()));
    let counted = reads.clone();
    pair.disks[0].set_hook(Some(Arc::new(move |op, path| {
        if op == FsOp::Read && checkpoint::is_table(&path.to_string_lossy()) {
            *counted.lock().entry(path.to_owned()).or_default() += 1;
        }
    })));
    assert!(!pair.send(7, &[0; 8], cut_at(3)).await);
    // All files were opened for their lengths, and the last one for nothing else.
    let reads = reads.lock();
    let listing = *reads.values().last().unwrap();
    assert_eq!(reads.values().filter(|count| **count > listing).count(), 2, "{reads:?}");
}

#[test]
fn files_that_have_arrived_come_first_and_then_the_stable_ones() {
    let name = |at: u32| format!("{at}.sst");
    let file = |at| ListedFile { name: name(at), bytes: 1, hash: (at >= 3).then_some(7) };
    let (files, held) = ([0, 1, 2, 3, 4].map(file), [false, false, false, false, true]);
    // A compaction has replaced 0 by 5 since the checkpoint.
    let missing = pass::missing_in_order(&files, &held, &[5, 4, 2, 1, 3].map(name));
    assert_eq!(missing.iter().map(|(number, _)| *number).collect::<Vec<_>>(), [3, 2, 1, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_pass_gives_up_its_log_only_in_its_first_half() {
    let pair = Pair::new(FILE_BYTES);
    // Request 6 is the chunk of the second file.
    assert!(!pair.send(7, &[1, 2, 3, 4, 5, 6], pair.purge_at(6, 8)).await);
    assert_eq!((pair.files(), pair.sender.held_bytes(2)), ([2, 0], 2 * FILE_BYTES));
    // Two files need only a question each, so request 8 is the chunk of the fourth.
    assert!(pair.send(8, &[1, 2, 3, 4, 5, 6], pair.purge_at(8, 9)).await);
    assert_eq!((pair.files(), pair.sender.held_bytes(2)), ([6, 2], 0));
}

#[tokio::test(start_paused = true)]
async fn passes_end_although_each_checkpoint_has_only_new_files() {
    let pair = Pair::new(FILE_BYTES);
    let mut pass = 0_u8;
    while !pair.send(pass.into(), &[pass; 6], pair.purge_at(6, u64::from(pass) + 1)).await {
        pass += 1;
        assert!(pass <= 3, "a whole store was sent in vain");
    }
    assert_eq!(pair.files(), [12, 0]);
}

#[tokio::test(start_paused = true)]
async fn staged_files_count_as_room_and_expire() {
    for (restarts, is_full) in [(false, false), (true, false), (false, true)] {
        let mut pair = Pair::new(FILE_BYTES);
        assert!(!pair.send(7, &[1, 2, 3], cut_at(8)).await);
        if restarts {
            pair.restart_receiver(Loss::All);
        }
        let (disk, receiver) = (&pair.disks[1], &pair.receiver);
        if is_full {
            disk.set_capacity(4 * FILE_BYTES);
            let offer = |bytes| {
                receiver.check_offer(Vote::new_committed(1, 7), bytes, SnapshotRoom::default())
            };
            offer(3 * FILE_BYTES).await.expect("two files have their space already");
            offer(4 * FILE_BYTES).await.expect_err("nothing would stay free");
        }
        for (pause, exists) in [(STAGED_TTL / 2, !is_full), (STAGED_TTL, false)] {
            tokio::time::sleep(pause).await;
            receiver.expire_idle();
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert_eq!(disk.exists(Path::new(STAGED)), exists, "{restarts} {is_full}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_deposed_leader_with_the_same_transfer_id_adds_no_file() {
    let Pair { receiver, .. } = Pair::new(FILE_BYTES);
    let files = vec![ListedFile { name: "0.sst".to_owned(), bytes: 1, hash: None }];
    let (vote, meta) = (Vote::new_committed(2, 8), SnapshotMeta::default());
    let room = SnapshotRoom::default();
    receiver.receive(PeerRequest::SnapshotList { vote, transfer: 0, meta, files }, room).await;
    for (vote, is_refused) in [(Vote::new_committed(1, 7), true), (vote, false)] {
        let request = PeerRequest::SnapshotFile { vote, transfer: 0, file: 0, hash: 1 };
        let response = receiver.receive(request, room).await;
        assert_eq!(matches!(response, PeerResponse::SnapshotRefused(_)), is_refused);
    }
    receiver.end(0).await.expect_err("the file has not arrived");
}

#[tokio::test(start_paused = true)]
async fn a_peer_of_the_previous_release_gets_a_manifest() {
    let pair = Pair::new(FILE_BYTES);
    pair.sender.slots.resumes.store(false, Ordering::SeqCst);
    // The offer, the manifest, two chunks and the end.
    assert!(pair.send(7, &[1, 2], cut_at(5)).await);
}
