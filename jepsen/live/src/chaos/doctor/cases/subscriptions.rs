//! Tests subscriptions without members, and late or dead tasks. The nodes' clocks let time pass.

use std::time::Duration;

use coracle_server_diagnosis::Problem;

use crate::case::Case;
use crate::chaos::doctor::drill::{Drill, Expected};
use crate::chaos::doctor::steps::{Steps, case};
use crate::chaos::doctor::testbed::{Equipment, Layout};

const LAYOUT: Layout = Layout::of(3, Equipment::Clocks);
const SUBSCRIBE: &str = "coracle subscription create mailer --keep 1h";
/// More than the time between the rounds that read the subscriptions.
const HOLD_WAIT: Duration = Duration::from_secs(15);
/// A task's id, and a value that decodes as an empty task.
const TASK: &str = "00000000000000000000000000000001 xx";

pub(super) const CASES: &[Case<Steps>] = &[
    case(
        "stalled",
        "a change waits for 10 minutes for a subscription without members",
        LAYOUT,
        Expected::of(Problem::SubscriptionStalled, ""),
        |drill| Box::pin(stalled(drill)),
    ),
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
        "no-worker",
        "a task waits for 20 minutes in a queue without workers",
        LAYOUT,
        Expected::of(Problem::QueueLate, ""),
        |drill| Box::pin(no_worker(drill)),
    ),
    case(
        "dead-task",
        "a queue has a dead task",
        Layout::of(3, Equipment::Plain),
        Expected::of(Problem::DeadTasks, ""),
        |drill| Box::pin(dead_task(drill)),
    ),
];

/// Runs `setup`, lets the time pass, and observes the result.
async fn abandon(drill: &mut Drill, setup: &str, minutes: i64) -> Result<(), String> {
    drill.testbed.operator.run_line(setup).await?;
    drill.begin().await?;
    drill.testbed.machines.set_clocks(minutes * 60)?;
    drill.observe().await
}

async fn stalled(drill: &mut Drill) -> Result<(), String> {
    let setup = format!("{SUBSCRIBE} && coracle put order/1 paid");
    drill.testbed.operator.run_line(&setup).await?;
    drill.begin().await?;
    // A round must see the subscription, and hold the change, before the clocks jump.
    tokio::time::sleep(HOLD_WAIT).await;
    drill.restart_clock();
    drill.testbed.machines.set_clocks(10 * 60)?;
    drill.observe().await?;
    drill.follow_advice("start members");
    drill.run_confirmed("coracle subscription seek mailer --now").await
}

async fn no_worker(drill: &mut Drill) -> Result<(), String> {
    abandon(drill, "coracle queue create thumbnails && coracle queue push thumbnails cat", 20)
        .await?;
    drill.follow_advice("purge the queue");
    drill.run_confirmed("coracle queue purge thumbnails --yes").await
}

async fn late(drill: &mut Drill) -> Result<(), String> {
    abandon(drill, &format!("{SUBSCRIBE} && coracle put order/1 paid"), 40).await?;
    drill.follow_advice("remove the subscription");
    drill.run_confirmed("coracle subscription rm mailer --yes").await
}

async fn gap(drill: &mut Drill) -> Result<(), String> {
    abandon(drill, SUBSCRIBE, 120).await?;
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
