//! Tests the simulation command: seeds that must pass, a fault that must be detected, and
//! determinism. Each run is a separate process.

mod long;

use std::process::{Command, Output};

/// Number of seeds; `CORACLE_SIM_SEEDS` overrides it.
const SEEDS_DEFAULT: &str = "8";

fn sim(args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_coracle-jepsen"));
    // The epilogue is left to the long runs, which ask for it.
    command.env("CORACLE_EPILOGUE", std::env::var("CORACLE_EPILOGUE").as_deref().unwrap_or("0"));
    command.arg("sim").args(args).output().expect("the harness starts")
}

fn text(output: &Output) -> String {
    let (out, err) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    format!("{out}{err}")
}

#[test]
fn many_seeds_pass() {
    let seeds = std::env::var("CORACLE_SIM_SEEDS").unwrap_or_else(|_| SEEDS_DEFAULT.to_owned());
    let output = sim(&["--seeds", &seeds, "--nodes", "3"]);
    println!("{}", text(&output));
    assert!(output.status.success(), "{}", text(&output));
    // Seeds without faults would pass trivially.
    let summary = text(&output);
    let random = ["crash of", "crash point", "isolated", "clock jump", "disk stall", "reset"];
    let aimed = ["fault of the leader", "fault after an election", "copy of a failed condition"];
    for happened in random.into_iter().chain(aimed) {
        assert!(summary.contains(happened), "no seed injected {happened:?}:\n{summary}");
    }
}

#[test]
fn transactions_are_strictly_serializable_despite_faults() {
    for (seed, workload) in [("1", "--transactions=append"), ("2", "--transactions=transfer")] {
        let output = sim(&["--seed", seed, "--seconds", "10", "--nodes", "3", workload]);
        assert!(output.status.success(), "{}", text(&output));
    }
}

#[test]
fn busy_counters_are_exact_and_their_batches_share_rounds() {
    let args = ["--seed", "5", "--nodes", "3", "--transactions=busy", "--seconds"];
    let output = sim(&[&args[..], &["8", "--trace"]].concat());
    let trace = text(&output);
    assert!(output.status.success(), "{trace}");
    assert!(trace.contains("0 failures and 0 aborts"), "contention was not checked:\n{trace}");
    // This mutant acts only in a round with several members.
    let found = text(&sim(&[&args[..], &["1", "--mutant", "rounds-repeat-sums"]].concat()));
    assert!(found.contains("a counter is the sum of the increments"), "{found}");
}

#[test]
fn queries_equal_scans_and_appends_have_no_gaps_despite_faults() {
    let passes = |seed| {
        let output =
            sim(&["--seed", seed, "--seconds", "8", "--nodes", "3", "--transactions=index"]);
        assert!(output.status.success(), "{}", text(&output));
        text(&output)
    };
    let both = passes("1") + &passes("2");
    for situation in ["query-checked", "index-filled", "appends-followed"] {
        assert!(both.contains(situation), "no seed has reached {situation}:\n{both}");
    }
}

/// One mutant for each of the checks: of the answers, of the stores, and of the numbers.
#[test]
fn missing_entries_strays_and_skipped_numbers_are_found() {
    for (mutant, rule) in [
        ("skips-new-entries", "a query returns the scan at its version"),
        ("keeps-old-entries", "has the stray entry"),
        ("appends-skip-numbers", "the numbers of appends have no gaps"),
    ] {
        let small = ["--seed", "1", "--seconds", "3", "--nodes", "3", "--transactions=index"];
        let text = text(&sim(&[&small[..], &["--without", BREAKING, "--mutant", mutant]].concat()));
        assert!(text.contains(rule), "{mutant} does not violate {rule:?}:\n{text}");
    }
}

/// Without faults that break something, clients see little or nothing of these mutants. The seed
/// needs only transfers and duplicates in its mix.
#[test]
fn broken_rules_are_found_without_harm() {
    for (mutant, rule) in [
        ("forgets-votes", "a vote is synced before it counts"),
        ("acknowledges-before-sync", "a follower acknowledges only synced entries"),
        ("skips-read-index", "a leader serves no read after a transfer or an election"),
        ("forgets-request-ids", "a request id has one result"),
    ] {
        let small =
            ["--seed", "3", "--seconds", "5", "--nodes", "3", "--clients", "1", "--shards", "1"];
        let text = text(&sim(&[&small[..], &["--without", BREAKING, "--mutant", mutant]].concat()));
        assert!(text.contains(rule), "{mutant} does not violate {rule:?}:\n{text}");
    }
}

/// Each region restarts during the cut, and is destroyed afterwards.
#[test]
fn rings_serve_through_a_cut_and_return_after_a_loss() {
    for (seed, region) in [("5", "iad"), ("7", "fra")] {
        let output = sim(&["--rings", "--seed", seed]);
        let text = text(&output);
        assert!(output.status.success(), "{text}");
        for event in ["restarts in a cut", "destroyed"] {
            assert!(text.contains(&format!("{region} {event}")), "{text}");
        }
    }
}

#[test]
fn a_sweep_outlives_its_programs_file() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let program = dir.path().join("harness");
    std::fs::hard_link(env!("CARGO_BIN_EXE_coracle-jepsen"), &program).unwrap();
    let args = "sim --seeds 2 --jobs 1 --nodes 3 --seconds 1".split(' ');
    let mut sweep = Command::new(&program).args(args).spawn().unwrap();
    std::fs::remove_file(program).unwrap();
    assert!(sweep.wait().unwrap().success());
}

#[test]
fn same_seed_gives_the_same_trace() {
    for seed in ["3", "8"] {
        let args = ["--seed", seed, "--seconds", "10", "--trace"];
        let (one, other) = (text(&sim(&args)), text(&sim(&args)));
        let difference = one.lines().zip(other.lines()).find(|(one, other)| one != other);
        assert_eq!(difference, None, "seed {seed}: the first line that differs");
        assert_eq!(one, other, "seed {seed}: one trace is longer");
        let logged = text(&sim(&["--seed", seed, "--seconds", "10", "--log", "error"]));
        let hash = |text: &str| text.rsplit_once(", trace ").map(|(_, hash)| hash[..16].to_owned());
        assert_eq!(hash(&logged), hash(&one), "seed {seed}: logs change nothing");
        assert!(one.lines().count() > 100, "seed {seed}: the trace is too short:\n{one}");
    }
}

/// When this seed's partition heals, the response to an old append reaches a leader that has been
/// replaced.
#[test]
fn old_response_does_not_confirm_a_deposed_leader() {
    let without = "power-cuts,crash-points,points,flaky-links,clocks,full-disks,scenes";
    let args = ["--seed", "40", "--seconds", "10", "--shards", "1", "--without", without];
    let output = sim(&args);
    let text = text(&output);
    assert!(output.status.success(), "{text}");
    assert!(text.contains("leader isolated"), "the seed's faults have changed:\n{text}");
}

#[test]
fn disks_that_lie_about_syncs_are_found() {
    let output = sim(&["--seeds", "12", "--nodes", "3", "--lying-disks", "--jobs", "1"]);
    let text = text(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains("again: coracle-jepsen sim --seed"), "no replay command:\n{text}");
    let failures = text.matches("again: coracle-jepsen").count();
    assert_eq!(failures, 1, "it went on after a failure:\n{text}");
}

#[test]
fn a_seed_that_cannot_start_is_no_finding() {
    for command in ["sim --seeds 2 --lying-disks", "mutants --only forgets-votes"] {
        // The harness starts with so few descriptors, but has none left for a seed's pipes.
        let script = format!("ulimit -n 7 && exec \"$0\" {command} --jobs 1");
        let args = ["-c", &script, env!("CARGO_BIN_EXE_coracle-jepsen")];
        let output = Command::new("sh").args(args).output().unwrap();
        let text = text(&output);
        assert_eq!(output.status.code(), Some(2), "{text}");
        assert!(text.contains("seed 1 cannot start"), "{text}");
    }
}

#[test]
fn a_seed_that_is_killed_is_no_finding() {
    // The kernel kills a process at this limit, which only the seed reaches.
    let script = "ulimit -t 1 && exec \"$0\" sim --seeds 1 --seconds 1000";
    let args = ["-c", script, env!("CARGO_BIN_EXE_coracle-jepsen")];
    let output = Command::new("sh").args(args).output().unwrap();
    assert_eq!(output.status.code(), Some(2), "{}", text(&output));
    assert!(text(&output).contains("seed 1 was killed from outside"), "{}", text(&output));
}

#[test]
fn a_closed_output_ends_the_harness_quietly() {
    for args in ["mutants --list", "sim --seed 1 --trace"] {
        let (_, closed) = std::io::pipe().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_coracle-jepsen"));
        let output = command.args(args.split(' ')).stdout(closed).output().unwrap();
        assert_eq!((output.status.code(), text(&output)), (Some(2), String::new()), "{args}");
    }
}

/// Runs one small seed with a disaster, and asserts its exit code and a part of its output.
fn expect_of_disaster(disaster: &str, more: &[&str], code: i32, expected: &str) {
    let small = ["--seed", "1", "--shards", "2", "--clients", "1", "--trace"];
    let output = sim(&[&small[..], &["--disaster", disaster], more].concat());
    let text = text(&output);
    assert!(text.contains(expected), "{more:?} does not lead to {expected:?}:\n{text}");
    assert_eq!(output.status.code(), Some(code), "{more:?}:\n{text}");
}

/// All faults that break something. Without them, any seed finds a disaster's mutants.
const BREAKING: &str = "crashes,power-cuts,crash-points,points,partitions,flaky-links,clocks,\
                        stalls,full-disks,crowds,sluggish,copies,scenes";

#[test]
fn continuous_backup_equals_the_ledger_despite_faults() {
    expect_of_disaster("backup", &["--nodes", "3"], 0, "the backup equals the ledger of");
}

#[test]
fn early_cursor_and_dropped_hold_leave_a_gap() {
    for mutant in ["records-cursor-early", "drops-backup-hold"] {
        let more = ["--nodes", "3", "--seconds", "8", "--without", BREAKING, "--mutant", mutant];
        expect_of_disaster("backup", &more, 1, "the backup has no gap: ");
    }
}

/// With three nodes every group loses its majority, the meta group too.
#[test]
fn recovery_keeps_every_write_in_a_survivors_log() {
    for nodes in ["3", "5"] {
        let more = ["--nodes", nodes, "--seconds", "3"];
        expect_of_disaster("majority", &more, 0, "the recovery has kept");
    }
}

#[test]
fn recovery_that_skips_the_tail_of_a_log_is_found() {
    let mutant = "skips-survivor-tail";
    let more = ["--nodes", "3", "--seconds", "1", "--without", BREAKING, "--mutant", mutant];
    expect_of_disaster("majority", &more, 1, "every write in a survivor's log remains: ");
}

/// Runs one seed of composed disasters.
fn composed(seed: &str, more: &[&str]) -> Output {
    sim(&[&["--disaster", "composed", "--seed", seed, "--trace"], more].concat())
}

#[test]
fn composed_disasters_lose_nothing_and_repeat_exactly() {
    let passes = |seed: &str, events: &[&str]| {
        let output = composed(seed, &[]);
        let text = text(&output);
        assert!(output.status.success(), "{text}");
        for event in events {
            assert!(text.contains(event), "seed {seed} no longer has {event:?}:\n{text}");
        }
        text
    };
    passes("10", &["recovery that loses writes", "second recovery", "return 2"]);
    passes("7", &["failover 1", "return 1"]);
    passes("60", &["stale standby refused"]);
    let events = ["damaged object", "switchover 1"];
    assert_eq!(passes("14", &events), passes("14", &events));
}

#[test]
fn composed_disasters_find_a_mutant_of_each_mechanism() {
    for (mutant, seed, rule) in [
        ("recovery-keeps-series", "20", "two clusters never both acknowledge writes"),
        ("serves-before-looking", "1", "two clusters never both acknowledge writes"),
        ("promotes-unchecked", "215", "a promotion whose dry run has passed succeeds"),
    ] {
        let output = composed(seed, &["--mutant", mutant]);
        let text = text(&output);
        assert!(text.contains(rule), "{mutant} does not violate {rule:?}:\n{text}");
        assert_eq!(output.status.code(), Some(1), "{mutant}:\n{text}");
    }
}

#[test]
fn a_copy_that_writes_the_backup_is_found() {
    // Every even seed ends with a copy, whose first delta fails it. Damage may keep it from one.
    let is_found = |seed: &&str| {
        let output = composed(seed, &["--mutant", "copy-writes-backup"]);
        let rule = "a copy or a drill leaves the primary and its backup";
        output.status.code() == Some(1) && text(&output).contains(rule)
    };
    assert!(["10", "60", "14"].iter().any(is_found));
}

#[test]
fn claims_hold_and_those_that_ignore_a_broken_link_are_found() {
    let output = sim(&["--claims", "--seed", "2"]);
    assert!(output.status.success(), "{}", text(&output));
    for (mutant, seed) in [("counts-cut-voters", "2"), ("probe-ignores-links", "24")] {
        let text = text(&sim(&["--claims", "--seed", seed, "--mutant", mutant]));
        assert!(text.contains("every shard takes a write after a loss"), "{mutant}:\n{text}");
    }
}
