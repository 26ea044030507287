//! Tests what uploads cost and when they are refused, in virtual time. The tests take the place of
//! the connection.
#![allow(clippy::disallowed_methods, reason = "tests run outside the env")]

use coracle_proto::reason::Outcome;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_server_base::metrics::Build;
use futures_util::{FutureExt, StreamExt};
use prost::Message;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::sleep;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::rpc::stream_messages::{Arrival, arrivals};

/// The least that `limits.request_bytes_in_flight` allows.
const BUDGET: u64 = 16 << 20;
const MIB: usize = 1 << 20;

fn start() -> (Arc<Admission>, Arc<Budget>) {
    let admission = Admission::new(100, BUDGET, CancellationToken::new());
    let budget = Budget::new(&admission, BUDGET, &Metrics::new(&Build::default()));
    (admission, budget)
}

/// Returns an upload of a known caller, and the sender of its frames.
fn upload(budget: &Arc<Budget>) -> (UnboundedSender<Vec<u8>>, Upload) {
    let (sender, frames) = unbounded_channel::<Vec<u8>>();
    let frames = UnboundedReceiverStream::new(frames);
    let frames = frames.map(|data| Ok::<_, Status>(Frame::data(Bytes::from(data))));
    (sender, Upload::new(Body::new(StreamBody::new(frames)), budget, true))
}

fn prefix(length: usize) -> Vec<u8> {
    [&[0], &(length as u32).to_be_bytes()[..]].concat()
}

/// Begins a unary call that states `length`. The future reads it as tonic does, and counts its
/// bytes.
fn call(
    budget: &Arc<Budget>,
    length: usize,
) -> (UnboundedSender<Vec<u8>>, tokio::task::JoinHandle<Result<usize, Fault>>) {
    let (sender, upload) = upload(budget);
    sender.send(prefix(length)).unwrap();
    let read = async {
        let body = upload.into_body().collect().await;
        Ok(body.map_err(|status| Fault::from_status(&status))?.to_bytes().len() - PREFIX_BYTES)
    };
    (sender, tokio::spawn(read))
}

/// Makes a whole unary call.
async fn send(budget: &Arc<Budget>, length: usize) -> Result<usize, Fault> {
    let (sender, read) = call(budget, length);
    sender.send(vec![0; length]).unwrap();
    drop(sender);
    read.await.unwrap()
}

/// Returns a pipeline's message with one put for each id.
fn puts(ids: &[u64], value_bytes: usize) -> Vec<u8> {
    let put = v1::PutRequest { value: vec![8; value_bytes].into(), ..Default::default() };
    let request = |id: &u64| {
        let operation = Some(Operation::Put(put.clone()));
        v1::PipelineRequest { id: *id, timeout_ms: 300, operation, ..Default::default() }
    };
    let message = v1::PipelineRequests { requests: ids.iter().map(request).collect() };
    [prefix(message.encoded_len()), message.encode_to_vec()].concat()
}

/// Returns the ids of a message's operations, and whether they were refused.
fn ids(arrival: Option<Result<Arrival, Fault>>) -> (Vec<u64>, bool) {
    match arrival.unwrap().unwrap() {
        Arrival::Requests(batch) => (batch.requests.iter().map(|it| it.id).collect(), false),
        Arrival::Refused(requests, fault) => {
            assert_eq!((fault.reason, fault.outcome), (Reason::Overloaded, Outcome::NotApplied));
            (requests.iter().map(|it| it.id).collect(), true)
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_counts_from_its_prefix_until_the_request_ends() {
    let (admission, budget) = start();
    // A full backlog of responses.
    let _responses = admission.force_reserve(BUDGET / 2);
    let (sender, read) = call(&budget, MESSAGE_BYTES_MAX);
    for _ in 0..2 {
        sleep(PROGRESS_WAIT).await;
        assert_eq!(admission.in_flight().1, BUDGET / 2 + MESSAGE_BYTES_MAX as u64);
        sender.send(vec![0; MESSAGE_BYTES_MAX / 2]).unwrap();
    }
    drop(sender);
    assert_eq!(read.await.unwrap(), Ok(MESSAGE_BYTES_MAX));
    admission.admit(MESSAGE_BYTES_MAX as u64).expect("the bytes do not count twice");
}

#[tokio::test(start_paused = true)]
async fn uploads_beyond_the_budget_are_refused_unread_and_leave_room_for_small_requests() {
    let (admission, budget) = start();
    let _arriving: Vec<_> = (0..14).map(|_| call(&budget, MIB)).collect();
    let (_sender, read) = call(&budget, MIB);
    let fault = read.await.unwrap().unwrap_err();
    assert_eq!((fault.reason, fault.outcome), (Reason::Overloaded, Outcome::NotApplied));
    let _permit = admission.admit(BUDGET / SPARE_DIVISOR).unwrap();
    assert_eq!(send(&budget, SMALL_BYTES_MAX).await, Ok(SMALL_BYTES_MAX));
}

#[tokio::test(start_paused = true)]
async fn only_a_stalled_upload_gives_way_and_only_when_its_room_is_needed() {
    let (admission, budget) = start();
    let [slow, trickling, silent] = [(); 3].map(|()| call(&budget, 4 * MIB));
    for _ in 0..10 {
        sleep(PROGRESS_WAIT / 2).await;
        slow.0.send(vec![0; PROGRESS_BYTES]).unwrap();
        trickling.0.send(vec![0]).unwrap();
    }
    sleep(PROGRESS_WAIT / 2).await;
    assert_eq!(admission.in_flight().1, 12 * MIB as u64);
    assert_eq!(send(&budget, 4 * MIB).await.unwrap_err().reason, Reason::Overloaded);
    sleep(RETRY_AFTER).await;
    assert_eq!(send(&budget, 4 * MIB).await, Ok(4 * MIB));
    for (_sender, read) in [trickling, silent] {
        assert_eq!(read.await.unwrap().unwrap_err().reason, Reason::Overloaded);
    }
    assert!(!slow.1.is_finished());
}

#[test]
fn a_prefix_is_checked_against_the_callers_limit() {
    for (has_caller, max) in [(true, MESSAGE_BYTES_MAX), (false, SMALL_BYTES_MAX)] {
        let check = |length| check_prefix(prefix(length).try_into().unwrap(), has_caller);
        assert_eq!(check(max), Ok(max));
        let fault = check(max + 1).unwrap_err();
        assert_eq!(fault.reason, Reason::TooLarge);
        assert!(fault.message.contains(&max.to_string()), "{fault}");
    }
    let compressed = check_prefix([1, 0, 0, 0, 0], true).unwrap_err();
    assert_eq!(compressed.reason, Reason::InvalidArgument);
}

#[tokio::test(start_paused = true)]
async fn a_pipeline_loses_no_operation_to_a_message_without_room_wherever_frames_end() {
    let (admission, budget) = start();
    let _full = admission.force_reserve(BUDGET);
    let large = [0, 300, u64::MAX];
    let bytes = [puts(&[1], 1), puts(&large, SMALL_BYTES_MAX), puts(&[2, 3], 1)].concat();
    for frame_bytes in [1, 7, 4_096, bytes.len()] {
        let (sender, upload) = upload(&budget);
        bytes.chunks(frame_bytes).for_each(|frame| sender.send(frame.to_vec()).unwrap());
        drop(sender);
        let got: Vec<_> = arrivals(upload).map(Some).map(ids).collect().await;
        assert_eq!(got, [(vec![1], false), (large.to_vec(), true), (vec![2, 3], false)]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pipeline_outlasts_a_message_that_gives_way() {
    let (admission, budget) = start();
    let ((sender, upload), message) = (upload(&budget), puts(&[1, 2], MIB));
    let mut arrivals = arrivals(upload);
    let (start, rest) = message.split_at(MIB + MIB / 2);
    sender.send(start.to_vec()).unwrap();
    let stalled = tokio::time::timeout(2 * PROGRESS_WAIT, arrivals.next()).await;
    assert!(stalled.is_err() && admission.in_flight().1 > 2 * MIB as u64);
    budget.lacks_room.notify_waiters();
    assert!(arrivals.next().now_or_never().is_none());
    assert_eq!(admission.in_flight().1, 0);
    sender.send([rest, &message].concat()).unwrap();
    assert_eq!(ids(arrivals.next().await), (vec![1, 2], true));
    assert_eq!(ids(arrivals.next().await), (vec![1, 2], false));
    assert_eq!(admission.in_flight().1, 0);
}

#[tokio::test(start_paused = true)]
async fn a_malformed_message_ends_a_pipeline() {
    let (admission, budget) = start();
    let _full = admission.force_reserve(BUDGET);
    let garbage = |length| [prefix(length), vec![0xff; length]].concat();
    let too_many: Vec<u64> = (0..2_000).collect();
    for (bytes, reason) in [
        (vec![0, 0], Reason::InvalidArgument),
        (prefix(1), Reason::InvalidArgument),
        (garbage(9), Reason::InvalidArgument),
        (garbage(MIB), Reason::Overloaded),
        (puts(&too_many, 9), Reason::Overloaded),
        (prefix(MESSAGE_BYTES_MAX + 1), Reason::TooLarge),
    ] {
        let (sender, upload) = upload(&budget);
        sender.send(bytes).unwrap();
        drop(sender);
        let got: Vec<_> = arrivals(upload).map(|it| it.err().map(|it| it.reason)).collect().await;
        assert_eq!(got, [Some(reason)]);
    }
}

#[tokio::test(start_paused = true)]
async fn tonic_gets_a_whole_message_only_once_its_request_has_ended() {
    let (_, budget) = start();
    for (rest, ends_well) in [(vec![], true), (vec![0], false)] {
        let (sender, upload) = upload(&budget);
        let mut body = upload.into_body();
        sender.send([prefix(3), vec![1, 2, 3]].concat()).unwrap();
        assert!(body.frame().now_or_never().is_none());
        sender.send(rest).unwrap();
        drop(sender);
        assert_eq!(body.frame().await.unwrap().is_ok(), ends_well);
    }
}
