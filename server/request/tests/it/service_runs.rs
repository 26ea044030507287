//! Tests runs: operations that enter together, and share their first attempt.

use std::sync::atomic::Ordering;

use coracle_proto::reason::Reason;
use coracle_proto::v1;
use coracle_proto::v1::operation::Kind;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_server_request::call::CallResult;

use crate::service_counters::{increment, write};
use crate::service_harness::{Node, Nodes, get, key_on, put};

fn delete(key: &str) -> Operation {
    Operation::Delete(v1::DeleteRequest { key: key.to_owned().into(), ..Default::default() })
}

fn with_ids(node: &Node, mut operations: Vec<Operation>) -> Vec<Operation> {
    let birth = node.router.now_ms();
    for (operation, sequence) in operations.iter_mut().zip(1..) {
        let id = Some(v1::RequestId { client: 7, sequence, birth, lowest_unanswered: 1 });
        match operation {
            Operation::Put(it) => it.request_id = id,
            Operation::Delete(it) => it.request_id = id,
            Operation::Write(it) => it.request_id = id,
            other => panic!("{other:?}"),
        }
    }
    operations
}

/// Returns each call's error, in the order of the run.
fn errors(ready: Vec<Vec<CallResult>>) -> Vec<Option<Reason>> {
    let mut results = ready.concat();
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result.err().map(|fault| fault.reason)).collect()
}

#[tokio::test(start_paused = true)]
async fn writes_of_every_kind_share_one_entry_and_are_applied_once() {
    let (nodes, key) = (Nodes::start().await, key_on(1));
    let touch = write(&key, Kind::Touch(v1::TouchOperation { ttl_ms: 60_000, expires_at_ms: 0 }));
    let writes = vec![delete(&key), Operation::Put(put(&key, "5")), increment(&key, 0), touch];
    let writes = with_ids(&nodes.one, writes);
    for is_retry in [false, true] {
        let ready = nodes.one.enter_run(writes.clone()).await;
        let [results] = &ready[..] else { panic!("one response for all: {ready:?}") };
        let [
            (0, Ok(Answer::Delete(deleted))),
            (1, Ok(Answer::Put(written))),
            (2, Ok(Answer::Write(counted))),
            (3, Ok(Answer::Write(touched))),
        ] = &results[..]
        else {
            panic!("{results:?}")
        };
        let served = [deleted.served, written.served, counted.served, touched.served];
        let served = served.map(|it| it.map(|it| (it.index, it.decided_before)).unwrap());
        assert_eq!(served, [(served[0].0, is_retry); 4]);
        assert_eq!(counted.results[0].counter, 6);
        assert_eq!(nodes.one.value(&key).await.as_deref(), Some("6"));
    }
    assert_eq!(nodes.one.router.admission().in_flight(), (0, 0));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn writes_without_ids_share_a_run_unless_they_belong_elsewhere() {
    let (nodes, key) = (Nodes::start().await, key_on(1));
    let puts = [put(&key, "1"), put(&key_on(3), "elsewhere"), put(&key, "2")];
    let ready = nodes.one.enter_run(puts.map(Operation::Put).into()).await;
    let mut indexes: Vec<Vec<usize>> =
        ready.iter().map(|results| results.iter().map(|it| it.0).collect()).collect();
    indexes.sort();
    assert_eq!(indexes, [vec![0, 2], vec![1]]);
    assert_eq!(errors(ready), [None; 3]);
    assert_eq!(nodes.one.value(&key).await.as_deref(), Some("2"));
    assert_eq!(nodes.two.value(&key_on(3)).await.as_deref(), Some("elsewhere"));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_call_leaves_the_rest_of_its_run_alone() {
    let (nodes, key) = (Nodes::start().await, key_on(1));
    let puts = [put(&key, "1"), put("", "no key"), put(&key_on(3), "elsewhere")];
    let mut writes = with_ids(&nodes.one, puts.map(Operation::Put).into());
    writes.insert(0, increment(&key, 0));
    let invalid = Some(Reason::InvalidArgument);
    assert_eq!(errors(nodes.one.enter_run(writes).await), [invalid, None, invalid, None]);
    assert_eq!(nodes.two.value(&key_on(3)).await.as_deref(), Some("elsewhere"));

    let gets = [get(&key), get(""), get(&key_on(3))].map(Operation::Get).into();
    assert_eq!(errors(nodes.one.enter_run(gets).await), [None, invalid, None]);

    // Room for two more requests.
    let admission = nodes.one.router.admission();
    let others: Vec<_> = (0..3_998).map(|_| admission.admit(0).unwrap()).collect();
    let gets = vec![Operation::Get(get(&key)); 3];
    assert_eq!(errors(nodes.one.enter_run(gets).await), [None, None, Some(Reason::Overloaded)]);
    drop(others);
    assert_eq!(admission.in_flight(), (0, 0));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_refuses_only_the_writes_of_a_run_that_add_data() {
    let (nodes, key) = (Nodes::start().await, key_on(1));
    nodes.one.put(put(&key, "old")).await.unwrap();
    nodes.one.gate.0.store(true, Ordering::SeqCst);
    let writes = with_ids(&nodes.one, vec![delete(&key), Operation::Put(put(&key, "new"))]);
    assert_eq!(errors(nodes.one.enter_run(writes).await), [None, Some(Reason::DiskFull)]);
    assert_eq!(nodes.one.value(&key).await, None);
    nodes.stop().await;
}
