//! Lists the commands that the page can run. All of them only read.

use coracle_cli_base::failure::Failure;

/// A command, by the kind of the document that it prints.
pub(crate) struct Read {
    pub(crate) kind: &'static str,
    words: &'static str,
    /// The parameters that it accepts. A flag has its dashes here, but not in the query.
    parameters: &'static [&'static str],
    /// Whether it uses the collector's answers.
    pub(crate) needs_nodes: bool,
}

const fn of_nodes(
    kind: &'static str,
    words: &'static str,
    parameters: &'static [&'static str],
) -> Read {
    Read { kind, words, parameters, needs_nodes: true }
}

const fn direct(
    kind: &'static str,
    words: &'static str,
    parameters: &'static [&'static str],
) -> Read {
    Read { kind, words, parameters, needs_nodes: false }
}

/// Keys travel as hex, so that every key can be named and no parameter needs escaping. The page
/// shows 100 keys, letters or tasks, and one more tells it that others follow.
pub(crate) const READS: &[Read] = &[
    of_nodes("ClusterStatus", "status", &[]),
    of_nodes("Diagnosis", "doctor", &[]),
    of_nodes("NodeList", "node ls", &[]),
    of_nodes("ShardList", "shard ls", &[]),
    of_nodes("Shard", "shard show", &["shard"]),
    of_nodes("ReplicaList", "replica ls", &["shard"]),
    of_nodes("KeyShard", "shard of --encoding=hex", &["--keyspace", "key"]),
    of_nodes("TopNodeList", "top nodes", &[]),
    of_nodes("TopShardList", "top shards", &[]),
    of_nodes("TopKeyList", "top keys --limit=1000", &[]),
    of_nodes("SlowRequestList", "top slow --limit=1000", &[]),
    direct("Runbook", "doctor", &["--explain"]),
    direct("OperationList", "operation ls", &[]),
    direct("RebalanceStatus", "rebalance status", &[]),
    direct("RebalancePlan", "rebalance plan", &[]),
    direct("BackupList", "backup status", &[]),
    direct("Standby", "standby status", &[]),
    direct("SubscriptionList", "subscription ls", &["--keyspace"]),
    direct("DeadLetterList", "subscription dead --limit=101", &["--keyspace", "name"]),
    direct("QueueList", "queue ls", &["--keyspace"]),
    direct("DeadTaskList", "queue dead --limit=101", &["--keyspace", "name"]),
    direct("LimitList", "limit ls", &[]),
    direct("Usage", "usage", &[]),
    direct("KeyspaceList", "keyspace ls", &[]),
    direct(
        "EntryList",
        "scan --encoding=hex --keys-only --limit=101",
        &["--keyspace", "--prefix", "--start"],
    ),
    direct("Entry", "get --encoding=hex", &["--keyspace", "key"]),
];

/// The one read that streams.
pub(crate) const WATCH: Read =
    direct("watch", "watch --encoding=hex", &["--keyspace", "--prefix", "--after"]);

impl Read {
    /// Returns the command line for a query. No value can become a flag or a second argument.
    pub(crate) fn command_line(&self, query: &str) -> Result<Vec<String>, Failure> {
        let mut words = vec!["coracle".to_owned()];
        words.extend(self.words.split(' ').map(str::to_owned));
        let mut argument = None;
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let is_plain =
                value.bytes().all(|it| it.is_ascii_alphanumeric() || b"_-.".contains(&it));
            match self.parameters.iter().find(|it| it.trim_start_matches('-') == name) {
                Some(flag) if is_plain && flag.starts_with('-') => {
                    words.push(format!("{flag}={value}"))
                }
                Some(_) if is_plain && argument.is_none() => argument = Some(value),
                _ => return Err(Failure::usage(format!("{} does not take {pair:?}", self.kind))),
            }
        }
        if let Some(argument) = argument {
            words.extend(["--".to_owned(), argument.to_owned()]);
        }
        Ok(words)
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use coracle_cli_base::args::Cli;

    use super::*;

    #[test]
    fn every_read_is_a_valid_command_with_all_its_parameters() {
        let mut parser = Cli::command();
        for read in READS.iter().chain([&WATCH]) {
            let pairs =
                read.parameters.iter().map(|it| format!("{}=12", it.trim_start_matches('-')));
            let words = read.command_line(&pairs.collect::<Vec<_>>().join("&")).unwrap();
            if let Err(error) = parser.try_get_matches_from_mut(&words) {
                panic!("{words:?}: {error}");
            }
        }
    }

    #[test]
    fn a_query_adds_no_flag_and_no_second_argument() {
        let read = direct("Entry", "get", &["--keyspace", "key"]);
        let words = read.command_line("key=--help&keyspace=-a").unwrap();
        assert_eq!(words, ["coracle", "get", "--keyspace=-a", "--", "--help"]);
        for query in ["session-file=a", "key=61&key=62", "key=a/b", "keyspace=a%20b"] {
            assert!(read.command_line(query).is_err(), "{query}");
        }
    }
}
