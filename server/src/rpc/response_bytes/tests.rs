//! Tests what readers that stop cost, in virtual time. The tests take the place of the connection.
#![allow(clippy::disallowed_methods, reason = "tests run outside the env")]

use coracle_proto::feed::UNREAD_MAX;
use futures_util::{StreamExt, stream};
use http_body_util::BodyExt;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::*;

const BUDGET: u64 = 4 << 20;
const CHUNK_BYTES: usize = 300_000;
const SECOND: Duration = Duration::from_secs(1);

fn start() -> (Arc<Admission>, Arc<Backlog>) {
    let admission = Admission::new(100, BUDGET, CancellationToken::new());
    let backlog = Backlog::new(admission.clone(), BUDGET / SHARE_DIVISOR);
    tokio::spawn(backlog.clone().run());
    (admission, backlog)
}

fn chunk() -> Bytes {
    (0..CHUNK_BYTES).map(|at| at as u8).collect()
}

/// Returns a response of `chunks` chunks, which holds `alive` until it is dropped.
fn response(backlog: &Arc<Backlog>, call: Call, chunks: usize, alive: &Arc<()>) -> Body {
    let (alive, chunk) = (alive.clone(), chunk());
    let chunks = stream::iter(0..chunks).map(move |_| {
        let _until_dropped = &alive;
        Ok::<_, !>(chunk.clone())
    });
    let trailers = HeaderMap::from_iter([(Status::GRPC_STATUS, 0.into())]);
    let body = Body::from_stream(chunks).with_trailers(std::future::ready(Some(Ok(trailers))));
    in_pieces(Body::new(body), call, backlog.clone())
}

/// Takes as many pieces as a connection does for a reader that has stopped.
async fn stall(body: &mut Body) -> [Bytes; 2] {
    let first = body.frame().await.unwrap().unwrap().into_data().unwrap();
    [first, body.frame().await.unwrap().unwrap().into_data().unwrap()]
}

/// Returns the status at the end of a response.
async fn status(body: Body) -> Status {
    Status::from_header_map(body.collect().await.unwrap().trailers().unwrap()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_slow_reader_gets_every_byte_and_the_trailers() {
    let (admission, backlog) = start();
    let (mut body, mut received) =
        (response(&backlog, Call::Watch, 2, &Arc::default()), Vec::new());
    while received.len() < 2 * CHUNK_BYTES {
        received.extend_from_slice(&body.frame().await.unwrap().unwrap().into_data().unwrap());
        sleep(UNREAD_MAX / 10).await;
    }
    assert!(received == [chunk(), chunk()].concat());
    assert_eq!(status(body).await.code(), tonic::Code::Ok);
    assert_eq!(admission.in_flight(), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn an_unread_response_is_freed_at_the_timeout_although_nothing_polls_it() {
    for (path, reason) in [
        ("/coracle.v1.FeedService/Watch", Reason::Overloaded),
        ("/coracle.v1.KvService/Scan", Reason::Overloaded),
        ("/coracle.v1.KvService/Write", Reason::OutcomeUnknown),
    ] {
        let ((admission, backlog), alive) = (start(), Arc::default());
        let mut body = response(&backlog, Call::of(path), 9, &alive);
        let _pieces = stall(&mut body).await;
        sleep(UNREAD_MAX - SECOND).await;
        assert_eq!(admission.in_flight().1, CHUNK_BYTES as u64);
        sleep(2 * SECOND).await;
        assert_eq!((admission.in_flight().1, Arc::strong_count(&alive)), (0, 1));
        assert_eq!(Fault::from_status(&status(body).await).reason, reason);
    }
}

#[tokio::test(start_paused = true)]
async fn many_stalled_watches_stop_neither_requests_nor_other_watches() {
    let ((admission, backlog), alive) = (start(), Arc::default());
    let mut stalled = Vec::new();
    for _ in 0..50 {
        let (mut body, admission) = (response(&backlog, Call::Watch, 9, &alive), admission.clone());
        stalled.push(tokio::spawn(async move {
            let pieces = stall(&mut body).await;
            assert!(admission.admit(BUDGET / 4).is_ok(), "{:?}", admission.in_flight());
            (body, pieces)
        }));
    }
    sleep(SECOND / 2).await;
    let mut healthy = response(&backlog, Call::Watch, 20, &alive);
    let read = async {
        let mut bytes = 0;
        while let Some(frame) = healthy.frame().await {
            bytes += frame.unwrap().into_data().map_or(0, |data| data.len());
        }
        bytes
    };
    assert_eq!(timeout(30 * SECOND, read).await.unwrap(), 20 * CHUNK_BYTES);
    for reader in stalled {
        drop(reader.await.unwrap());
    }
    assert_eq!(admission.in_flight(), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn stalled_watches_with_small_responses_make_room_too() {
    let (_admission, backlog) = start();
    let park = |_| backlog.park(vec![0; PIECE_BYTES].into(), Body::empty(), WATCH_PATIENCE);
    let _stalled: Vec<Ticket> = (0..BUDGET / PIECE_BYTES as u64).map(park).collect();
    let healthy = response(&backlog, Call::Watch, 1, &Arc::default());
    assert_eq!(timeout(2 * SECOND, status(healthy)).await.unwrap().code(), tonic::Code::Ok);
}

#[tokio::test(start_paused = true)]
async fn pipelines_get_whole_chunks_within_a_quarter_of_the_backlog() {
    let (admission, backlog) = start();
    let call = Call::of("/coracle.v1.KvService/Pipeline");
    let mut body = response(&backlog, call, 9, &Arc::default());
    let taken = stall(&mut body).await;
    assert_eq!(taken.each_ref().map(Bytes::len), [CHUNK_BYTES, PIECE_BYTES]);
    sleep(UNREAD_MAX + SECOND).await;
    assert_eq!(admission.in_flight().1, CHUNK_BYTES as u64);
    assert_eq!(Fault::from_status(&status(body).await).reason, Reason::OutcomeUnknown);
    drop(taken);
    assert_eq!(admission.in_flight(), (0, 0));
}
