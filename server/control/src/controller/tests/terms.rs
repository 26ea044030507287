//! Tests what becomes of a controller when its term ends.

use coracle_server_planner::record_set::RecordsError;
use futures_util::FutureExt;

use super::*;
use crate::SlotReport;
use crate::leadership::Term;

#[tokio::test]
async fn a_regained_leadership_has_a_new_controller_that_knows_only_the_silences() {
    let (first, _) = start(first_map()).await;
    first.observed.lock().full.insert(3);
    first.observed.lock().missed_at.insert(4, Instant::now());
    assert!(std::ptr::eq(&*first.plane.controller().unwrap(), &*first), "the term lasts");

    let term = Term { number: first.term.number + 2, ..first.term };
    let second = first.plane.supervisor.controller_of(|| Some(term)).unwrap();
    assert!(first.ended.is_cancelled() && !second.ended.is_cancelled());
    // As by a round that is still in flight.
    first.observed.lock().full.insert(2);
    let observed = second.observed.lock().clone();
    assert!(observed.full.is_empty() && !observed.is_steady(4, Instant::now()));

    first.host.shutdown().await;
    let refused = first.plane.handle_command(Kind::Elastic(peer::Elastic::default())).await;
    assert_eq!((refused.error, refused.reason), (RecordsError::NotLeader.to_string(), "".into()));
    assert!(second.ended.is_cancelled());
}

/// Nodes that never answer a question about their members, and count those.
#[derive(Default)]
struct Unanswering(AtomicUsize);

impl ScriptedPeers for Unanswering {
    fn answer(&self, _: u64, command: Kind) -> Answered {
        if !matches!(command, Kind::ChangeMembers(_)) {
            return Ok(peer::CommandDone::default());
        }
        self.0.fetch_add(1, Ordering::SeqCst);
        Err(CommandError { why: "no answer".to_owned(), was_sent: true })
    }
}

#[tokio::test]
async fn an_ended_term_clears_its_gauges_at_once_and_finishes_its_turns() {
    let map = v1::ShardMap { role: v1::ClusterRole::Standby.into(), ..first_map() };
    let peers = Arc::new(Unanswering::default());
    let (controller, _) = start_with(map.clone(), peers.clone()).await;
    controller.map.update_from_proto(&map).expect("a valid map");
    assert!(!controller.standby.is_clear_or_look(), "which starts the round that warns");
    let asked = || peers.0.load(Ordering::SeqCst);
    let mut loops = std::pin::pin!(run_loops(&controller));
    let busy = async {
        while asked() < 2 || controller.standby_warning().is_none() {
            sleep(RECONCILE_INTERVAL).await
        }
    };
    tokio::select! {
        () = &mut loops => panic!("the term lasts"),
        busy = timeout(Duration::from_secs(20), busy) => busy.expect("a turn for each shard"),
    }

    controller.plane.supervisor.controller_of(|| None);
    assert!(loops.as_mut().now_or_never().is_none());
    assert_eq!(controller.standby_warning(), None, "it goes with the gauge");
    let early = timeout(Duration::from_millis(300), &mut loops).await;
    early.expect_err("the turns are in flight");
    tokio::time::pause();
    timeout(2 * COMMAND_TIMEOUT, loops).await.expect("the loops end after them");
    assert_eq!(asked(), 2, "and begin no others");
}

/// Nodes whose slots follow their ids.
struct Slotted;

impl ScriptedPeers for Slotted {
    fn answer(&self, node: u64, _: Kind) -> Answered {
        let report = peer::NodeReport { slot: u32::try_from(node - 1).ok(), ..Default::default() };
        Ok(peer::CommandDone { body: report.encode_to_vec().into(), ..Default::default() })
    }
}

#[tokio::test]
async fn a_size_is_accepted_before_the_first_poll_of_a_term() {
    let map = first_map();
    let (controller, _) = start_with(map.clone(), Arc::new(Slotted)).await;
    controller.map.update_from_proto(&map).expect("a valid map");
    controller.plane.report_slot(SlotReport { slot: 0, cpu_permille: Arc::new(|| None) });
    let size = v1::SetScaleRequest { min: 4, max: 8, ..Default::default() };
    let kind = Some(peer::elastic::Kind::SetScale(size.encode_to_vec().into()));
    let request = Kind::Elastic(peer::Elastic { kind, ..Default::default() });
    assert_eq!(controller.plane.handle_command(request).await.error, "");
}

#[tokio::test]
async fn an_old_map_is_raised_to_the_floor_once() {
    let old = v1::ShardMap { active_version: 0, ..first_map() };
    let (controller, _) = start_with(old.clone(), Arc::new(Slotted)).await;
    for _ in 0..2 {
        controller.record_floor(&old).await;
        let map = controller.records.load().await.unwrap().map;
        assert_eq!((map.active_version, map.epoch), (coracle_proto::formats::FLOOR, old.epoch + 1));
    }
}
