//! Lists the parts of `soak`, each with the sizes of its quick form.

use coracle_jepsen_live::case::{Case, Needs};

/// A case that is one command of the harness.
pub(super) type Part = Case<Invocation>;

/// How a part calls the harness.
#[derive(Debug)]
pub(super) struct Invocation {
    /// `OLD` and `WEED` stand for the options of `soak`, `DIR` for a new directory.
    pub(super) arguments: &'static str,
    /// Whether this is a negative control, which passes if its command finds a violation.
    pub(super) is_control: bool,
}

/// Real processes that mostly wait. `./x` finds `OLD` and `WEED` in the part's description.
const fn light(name: &'static str, arguments: &'static str) -> Part {
    Case::new(name, arguments, Invocation { arguments, is_control: false })
}

/// Real processes under load, which a busy machine can make miss their deadlines.
const fn real(name: &'static str, arguments: &'static str) -> Part {
    light(name, arguments).needing(Needs::WholeMachine)
}

const fn simulated(name: &'static str, arguments: &'static str) -> Part {
    light(name, arguments).needing(Needs::IdleTime)
}

const fn control(mut part: Part) -> Part {
    part.steps.is_control = true;
    part
}

pub(super) const PARTS: &[Part] = &[
    real("run", "run --times 1 --dir DIR"),
    real("disk", "disk --quick"),
    real("copies", "copies --quick"),
    real("doctor", "doctor --only killed,cut-link,disk-full,foreign-ca"),
    real(
        "failover",
        "failover --kills 5 --p99-ms-max 2000 --seldom-clients 100 --seldom-ms-max 3000",
    ),
    real("slow", "slow --quick"),
    real("saturation", "saturation --minutes 0.3"),
    real(
        "exactly-once",
        "exactly-once --increments 20000 --changes 4 --drops 100 --duplicates 100",
    ),
    real(
        "fresh-ids",
        "exactly-once --fresh-ids --increments 10000 --changes 2 --drops 100 --duplicates 100 --runs 1",
    ),
    real("reads", "reads --checks 5000 --bounded 1000"),
    real("elastic", "elastic --quick --rate 200 --p99-times 1000"),
    real("grow", "grow --mib 512"),
    real("steps", "steps --quick --point added,promoted,split-done,frozen,absorb-decided"),
    real("plan", "plan --quick"),
    real("hot", "hot --quick"),
    real("standby", "standby --old OLD"),
    real("restart", "restart --rounds 1"),
    real("recover", "recover"),
    real("security", "security --quick"),
    real("restore", "restore --quick --weed WEED"),
    real("restore-old", "restore --old OLD --bucket folder"),
    real("everything", "everything --dir DIR"),
    real("clients", "clients --quick"),
    real("transactions", "transactions --kills 3 --dir DIR"),
    real("regions", "regions --quick --old OLD --dir DIR"),
    real("rings", "regions --rings --round-trip-ms 150 --quick --old OLD --dir DIR"),
    real("upgrade", "upgrade --old OLD"),
    light("slow-reader", "feed slow-reader --pause 150"),
    light("reclaim", "reclaim --keys 4000 --ttl 20 --history 10"),
    light("endure", "endure --quick"),
    light("traces", "traces"),
    simulated("log-histories", "log-histories --count 1000"),
    control(simulated("lost-vote", "log-histories --sabotage lost-vote")),
    simulated("sim", "sim --seeds 20 --from 51"),
    simulated("sim-commits", "sim --transactions --seconds 8 --seeds 20"),
    simulated(
        "sim-transfers",
        "sim --transactions=transfer --disaster backup --seconds 8 --seeds 3",
    ),
    simulated("sim-distant", "sim --transactions --slow=late-answers --seconds 8 --seeds 5"),
    simulated("sim-indexes", "sim --transactions=index --seconds 10 --seeds 12"),
    simulated("agreement", "agreement"),
    simulated("scale", "scale --quick"),
    control(simulated("scale-unmarked", "scale --quick --mutant unmarked-entry")),
    control(simulated("scale-gap", "scale --quick --mutant over-a-gap")),
    simulated("sim-slow", "sim --slow --seeds 14"),
    simulated("sim-timeouts", "sim --mixed-timeouts --seeds 10"),
    simulated("sim-backup", "sim --disaster backup --seeds 6"),
    simulated("sim-nodes", "sim --scaling nodes --seeds 8"),
    control(simulated("sim-early", "sim --scaling nodes --mutant wanted-early --seeds 2")),
    simulated("sim-voters", "sim --scaling voters --seeds 8"),
    simulated("sim-claims", "sim --claims --seeds 16"),
    simulated("sim-majority", "sim --disaster majority --seconds 5 --seeds 6"),
    simulated("sim-majority-faults", "sim --disaster majority-in-faults --seconds 1 --seeds 8"),
    simulated("sim-composed", "sim --disaster composed --seeds 20 --from 21"),
    simulated("sim-regions", "sim --regions --seeds 8"),
    simulated("sim-far-commits", "sim --regions --transactions --seeds 8 --from 9"),
    control(simulated(
        "sim-own-lease",
        "sim --regions --mixed-timeouts --mutant trusts-own-lease --seeds 3",
    )),
    simulated("sim-rings", "sim --rings --seeds 8"),
    simulated("mutants", "mutants --quick"),
];

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::command::Args;

    /// Commands that test nothing by themselves.
    const TOOLS: &[&str] = &["check", "export", "table", "soak", "test"];

    #[test]
    fn every_part_is_a_valid_command() {
        for part in PARTS {
            let words = ["coracle-jepsen"].into_iter().chain(part.steps.arguments.split(' '));
            Args::try_parse_from(words).unwrap_or_else(|error| panic!("{}: {error}", part.name));
        }
    }

    #[test]
    fn every_test_has_a_part() {
        let harness = Args::command();
        for command in harness.get_subcommands().filter(|it| !TOOLS.contains(&it.get_name())) {
            let name = command.get_name();
            let mut starts: Vec<String> =
                command.get_subcommands().map(|test| format!("{name} {test} ")).collect();
            if starts.is_empty() {
                starts.push(format!("{name} "));
            }
            for start in starts {
                let is_run = |part: &Part| format!("{} ", part.steps.arguments).starts_with(&start);
                assert!(PARTS.iter().any(is_run), "add a quick form of `{start}` to PARTS");
            }
        }
    }
}
