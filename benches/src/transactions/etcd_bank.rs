//! Runs the transfers on etcd: one `Txn` reads both accounts, and another writes them if their
//! revisions are unchanged. A refused transfer starts over at once, as in etcd's own library.

use std::time::{Duration, Instant};

use super::{
    CONNECTIONS, OPENED_TOGETHER, account, balance, draw_changes, load_name, loads, measure,
};
use crate::failure::Failure;
use crate::peer::etcd::Etcd;
use crate::peer::etcd_api::{Compare, Kv, Op, PutRequest, RangeRequest, RequestOp, TxnRequest};
use crate::report::Row;

/// Time after which a transfer gives up; the default of Coracle's client.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Opens the accounts, and measures [`loads`].
pub(super) async fn transfers(
    etcd: &Etcd,
    accounts: usize,
    window: Duration,
) -> Result<Vec<Row>, Failure> {
    let mut clients = etcd.connect(CONNECTIONS)?;
    for first in (0..accounts).step_by(OPENED_TOGETHER) {
        let success =
            (first..accounts.min(first + OPENED_TOGETHER)).map(|number| put(number, 0)).collect();
        let opened = clients[0].txn(TxnRequest { compare: Vec::new(), success }).await;
        opened.map_err(Failure::of("open etcd's accounts"))?;
    }
    let mut rows = Vec::new();
    for (accounts, callers) in loads(accounts) {
        let clients = clients.clone();
        let call = move |caller: usize| transfer(clients[caller % clients.len()].clone(), accounts);
        rows.push(measure(load_name("etcd", accounts, callers), callers, window, call).await?);
    }
    Ok(rows)
}

async fn transfer(mut kv: Kv, accounts: usize) -> Result<(), String> {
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
