//! Converts a history of the append workload for Elle, Jepsen's checker of transactions.

use std::fs::File;
use std::io::BufReader;
use std::path::Path;

use crate::checker::cycles::{Step, Transaction};
use crate::history::calls::{self, CallEnd};

/// Prints a history file as EDN, for Elle's model `list-append`.
pub fn print(path: &Path) -> Result<(), String> {
    let calls = File::open(path).and_then(|file| calls::read(&mut BufReader::new(file)));
    let calls: Vec<Transaction> = calls.map_err(|error| {
        format!("{}: {error}; pass the append.jsonl of `transactions --dir DIR`", path.display())
    })?;
    events(&calls).iter().for_each(|event| println!("{event}"));
    Ok(())
}

/// Each call is a process of its own, because Elle lets none go on after an unknown outcome.
fn events(calls: &[Transaction]) -> Vec<String> {
    let mut times: Vec<(u64, bool, usize)> = Vec::new();
    for (at, call) in calls.iter().enumerate() {
        times.extend([(call.began_us, false, at), (call.ended_us, true, at)]);
    }
    times.sort_unstable();
    let event = |(index, (us, is_end, at)): (usize, (u64, bool, usize))| {
        let kind = match calls[at].end {
            _ if !is_end => "invoke",
            CallEnd::Ok => "ok",
            CallEnd::Fail => "fail",
            CallEnd::Unknown => "info",
        };
        let steps = calls[at].act.iter().map(|step| match step {
            Step::Append { key, element } => format!("[:append {key} {element}]"),
            Step::Read { key, list } if kind == "ok" => format!("[:r {key} {list:?}]"),
            Step::Read { key, .. } => format!("[:r {key} nil]"),
        });
        let (value, ns) = (steps.collect::<Vec<_>>().join(" "), us * 1_000);
        format!(
            "{{:index {index} :time {ns} :process {at} :type :{kind} :f :txn :value [{value}]}}"
        )
    };
    times.into_iter().enumerate().map(event).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_completion_has_the_lists() {
        let steps = vec![Step::Append { key: 1, element: 3 }, Step::Read { key: 1, list: vec![3] }];
        let expected = [
            "{:index 0 :time 1000 :process 0 :type :invoke :f :txn :value [[:append 1 3] [:r 1 nil]]}",
            "{:index 1 :time 2000 :process 0 :type :ok :f :txn :value [[:append 1 3] [:r 1 [3]]]}",
        ];
        assert_eq!(events(&[calls::call(1, [1, 2], CallEnd::Ok, steps)]), expected);
    }
}
