//! Tests subscriptions without members, and dead tasks. The nodes' clocks let the time pass.

use coracle_server_diagnosis::Problem;

use crate::case::Case;
use crate::chaos::doctor::drill::{Drill, Expected};
use crate::chaos::doctor::steps::{Steps, case};
use crate::chaos::doctor::testbed::{Equipment, Layout};

const LAYOUT: Layout = Layout::of(3, Equipment::Clocks);
/// A task's id, and a value that decodes as an empty task.
const TASK: &str = "00000000000000000000000000000001 xx";

pub(super) const CASES: &[Case<Steps>] = &[
    case(
        "unread",
        "a subscription that keeps changes for an hour has no member for 40 minutes",
        LAYOUT,
        Expected::of(Problem::SubscriptionLate, ""),
        |drill| Box::pin(late(drill)),
    ),
    case(
        "gap",
        "a subscription that keeps changes for an hour has no member for two",
        LAYOUT,
        Expected::of(Problem::SubscriptionGap, ""),
        |drill| Box::pin(gap(drill)),
    ),
    case(
        "orphan",
        "a subscription's keyspace is deleted and created again",
        Layout::of(3, Equipment::Plain),
        Expected::of(Problem::SubscriptionNotHeld, ""),
        |drill| Box::pin(orphan(drill)),
    ),
    case(
        "dead-letter",
        "a subscription has a dead letter",
        Layout::of(3, Equipment::Plain),
        Expected::of(Problem::DeadLetters, ""),
        |drill| Box::pin(dead_letter(drill)),
    ),
    case(
        "dead-task",
        "a queue has a dead task",
        Layout::of(3, Equipment::Plain),
        Expected::of(Problem::DeadTasks, ""),
        |drill| Box::pin(dead_task(drill)),
    ),
];

async fn abandon(drill: &mut Drill, minutes: i64) -> Result<(), String> {
    drill.testbed.operator.run_line("coracle subscription create mailer --keep 1h").await?;
    drill.begin().await?;
    drill.testbed.machines.set_clocks(minutes * 60)?;
    drill.observe().await
}

async fn late(drill: &mut Drill) -> Result<(), String> {
    abandon(drill, 40).await?;
    drill.follow_advice("remove the subscription");
    drill.run_confirmed("coracle subscription rm mailer --yes").await
}

async fn gap(drill: &mut Drill) -> Result<(), String> {
    abandon(drill, 120).await?;
    drill.follow_advice("coracle subscription seek");
    drill.run_fixes().await
}

/// Runs `setup`, then `fault`, and observes the result.
async fn provoke(drill: &mut Drill, setup: &str, fault: &str) -> Result<(), String> {
    drill.testbed.operator.run_line(setup).await?;
    drill.begin().await?;
    drill.testbed.operator.run_line(fault).await?;
    drill.observe().await
}

async fn orphan(drill: &mut Drill) -> Result<(), String> {
    let setup = "coracle keyspace create orders && coracle subscription create mailer -k orders";
    let fault = "coracle keyspace delete orders --yes && coracle keyspace create orders";
    provoke(drill, setup, fault).await?;
    drill.follow_advice("remove the subscription");
    drill.run_confirmed("coracle subscription rm mailer --yes").await
}

async fn dead_letter(drill: &mut Drill) -> Result<(), String> {
    let fault = format!("coracle put -k queues mailer-failed/due/0000000000000001/{TASK}");
    provoke(drill, "coracle subscription create mailer", &fault).await?;
    drill.run_confirmed("coracle queue purge mailer-failed --yes").await
}

async fn dead_task(drill: &mut Drill) -> Result<(), String> {
    let fault = format!("coracle put -k queues thumbnails/dead/{TASK}");
    provoke(drill, "coracle queue create thumbnails", &fault).await?;
    drill.follow_advice("coracle queue retry");
    drill.run_fixes().await
}
