//! Runs the transfers on etcd: one `Txn` reads both accounts, and another writes them if their
//! revisions are unchanged. A refused transfer starts over at once, as in etcd's own library.

use std::ops::Range;
use std::time::{Duration, Instant};

use super::{account, balance, draw_changes};
use crate::failure::Failure;
use crate::peer::etcd_api::{Compare, Kv, Op, PutRequest, RangeRequest, RequestOp, TxnRequest};

/// Time after which a transfer gives up; the default of Coracle's client.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Opens accounts in one `Txn`.
pub(super) async fn open(mut kv: Kv, numbers: Range<usize>) -> Result<(), Failure> {
    let success = numbers.map(|number| put(number, 0)).collect();
    let opened = kv.txn(TxnRequest { compare: Vec::new(), success }).await;
    opened.map(drop).map_err(Failure::of("open etcd's accounts"))
}

pub(super) async fn transfer(mut kv: Kv, accounts: usize) -> Result<(), String> {
    let (changes, began) = (draw_changes(accounts), Instant::now());
    while began.elapsed() < TIMEOUT {
        let success = vec![get(changes[0].0), get(changes[1].0)];
        let read = kv.txn(TxnRequest { compare: Vec::new(), success }).await.map_err(label)?;
        let mut write = TxnRequest::default();
        for ((number, by), response) in changes.into_iter().zip(read.responses) {
            let entry = response.range.and_then(|mut range| range.kvs.pop());
            let entry = entry.ok_or("an account is missing")?;
            write.success.push(put(number, balance(&entry.value) + by));
            write.compare.push(Compare::unchanged(entry));
        }
        if kv.txn(write).await.map_err(label)?.succeeded {
            return Ok(());
        }
    }
    Err("conflict".to_owned())
}

fn get(number: usize) -> RequestOp {
    let range = RangeRequest { key: account(number).into(), ..RangeRequest::default() };
    RequestOp { op: Some(Op::Range(range)) }
}

fn put(number: usize, balance: i64) -> RequestOp {
    let put = PutRequest { key: account(number).into(), value: balance.to_string().into() };
    RequestOp { op: Some(Op::Put(put)) }
}

fn label(status: tonic::Status) -> String {
    format!("{:?}", status.code())
}
