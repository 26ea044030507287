//! Runs the list workload: appends by read-modify-write, conditional on the version read.

use std::time::Duration;

use coracle_client::{Cas, Client, Error, Keyspace, Version};

use super::{Actor, Workload, outcome_of};
use crate::checker::Violation;
use crate::checker::lists::{self, ListOp};
use crate::history::calls::{Call, CallEnd, Calls};

/// Number of lists in use at a time.
const ACTIVE_LISTS: u64 = 4;
/// Length at which clients move on to the next list.
const LENGTH_MAX: usize = 100;

/// The list workload.
pub struct List;

impl Workload for List {
    type Op = ListOp;
    const NAME: &'static str = "list";
    const CLIENTS: u32 = 3;
    const PAUSE: Duration = Duration::from_millis(60);

    async fn work(mut actor: Actor, calls: Calls<ListOp>) {
        let (keyspace, mut sequence) = (actor.client.keyspace(Self::NAME), 0);
        let mut active: Vec<u64> = (0..ACTIVE_LISTS).collect();
        while actor.proceed().await {
            let slot = actor.rng.below(ACTIVE_LISTS) as usize;
            let list = active[slot];
            let Ok((version, mut elements)) = read(&keyspace, &calls, actor.number, list).await
            else {
                continue;
            };
            if elements.len() >= LENGTH_MAX {
                active[slot] += ACTIVE_LISTS;
                continue;
            }
            sequence += 1;
            let element = actor.unique(sequence);
            elements.push(element);
            let began = calls.now_us();
            let put = keyspace.put(list.to_string(), text(&elements));
            let put = match version {
                Some(version) => put.if_version(version).await,
                None => put.if_absent().await,
            };
            let end = match put {
                Ok(Cas::Applied(_)) => CallEnd::Ok,
                Ok(Cas::Mismatch { .. }) => CallEnd::Fail,
                Err(error) => outcome_of(&error),
            };
            calls.push(actor.number, began, end, ListOp::Append { list, element });
        }
    }

    async fn read_final(client: Client, calls: Calls<ListOp>) -> Result<(), String> {
        let keyspace = client.keyspace(Self::NAME);
        let lists = calls.all().into_iter().map(|call| match call.act {
            ListOp::Append { list, .. } | ListOp::Read { list, .. } => list,
        });
        for list in 0..=lists.max().unwrap_or_default() {
            read(&keyspace, &calls, 0, list).await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    fn check(calls: &[Call<ListOp>]) -> Vec<Violation> {
        lists::check(calls)
    }
}

fn text(elements: &[u64]) -> String {
    elements.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}

async fn read(
    keyspace: &Keyspace,
    calls: &Calls<ListOp>,
    client: u32,
    list: u64,
) -> Result<(Option<Version>, Vec<u64>), Error> {
    let began = calls.now_us();
    let entry = keyspace.get(list.to_string()).await?;
    let version = entry.as_ref().map(|entry| entry.version);
    let text = entry.map(|entry| String::from_utf8_lossy(&entry.value).into_owned());
    // Unparsable data maps to a number that no client writes, so the checker reports it.
    let number = |word: &str| word.parse().unwrap_or(u64::MAX);
    let elements: Vec<u64> =
        text.unwrap_or_default().split_ascii_whitespace().map(number).collect();
    calls.push(client, began, CallEnd::Ok, ListOp::Read { list, elements: elements.clone() });
    Ok((version, elements))
}
