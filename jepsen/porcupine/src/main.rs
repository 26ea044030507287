//! Reads a history of transactions from each line of its input, and prints whether Porcupine finds
//! it linearizable. With all lists as one object, that is strict serializability. It shares no code
//! with the checker that `coracle-jepsen agreement` compares it with.

use std::collections::BTreeMap;

use porcupine_rs::{Model, Operation, check_operations};
use serde_json::Value;

#[derive(Clone, Debug)]
struct Lists;

impl Model for Lists {
    type State = BTreeMap<u64, Vec<u64>>;
    type Op = Value;
    type Metadata = ();

    fn init() -> Self::State {
        BTreeMap::new()
    }

    fn step(state: &Self::State, call: &Value) -> (bool, Self::State) {
        let (mut is_legal, mut lists) = (true, state.clone());
        for step in call["act"].as_array().expect("a call has steps") {
            let list = lists.entry(number(&step["key"])).or_default();
            if step["do"] == "append" {
                list.push(number(&step["element"]));
            } else if call["end"] == "ok" {
                is_legal &= step["list"] == Value::from(list.clone());
            }
        }
        (is_legal, lists)
    }
}

fn number(value: &Value) -> u64 {
    value.as_u64().expect("a number")
}

/// A call with an unknown outcome returns after all others, so it may also be the last to commit.
fn operation(call: Value) -> Operation<Lists> {
    let call_time = number(&call["began_us"]) as i64;
    let ended_us = if call["end"] == "ok" { number(&call["ended_us"]) } else { u32::MAX.into() };
    Operation { client_id: None, call_time, return_time: ended_us as i64, op: call, metadata: None }
}

fn main() -> std::io::Result<()> {
    for line in std::io::stdin().lines() {
        let calls: Vec<Value> = serde_json::from_str(&line?)?;
        let history: Vec<Operation<Lists>> =
            calls.into_iter().filter(|call| call["end"] != "fail").map(operation).collect();
        println!("{}", history.is_empty() || check_operations(&history));
    }
    Ok(())
}
