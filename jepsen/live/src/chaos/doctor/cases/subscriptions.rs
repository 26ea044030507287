//! Tests subscriptions without members, and dead tasks. The nodes' clocks let the time pass.

use coracle_server_diagnosis::Problem;

use crate::chaos::doctor::case::{Case, Needs};
use crate::chaos::doctor::drill::{Drill, Expected};
use crate::chaos::doctor::testbed::{Equipment, Layout};

const LAYOUT: Layout = Layout::of(3, Equipment::Clocks);
/// A task's id, and a value that decodes as an empty task.
const TASK: &str = "00000000000000000000000000000001 xx";

pub(super) const CASES: &[Case] = &[
    Case {
        name: "unread",
        about: "a subscription that keeps changes for an hour has no member for 40 minutes",
        layout: LAYOUT,
        expected: Expected::of(Problem::SubscriptionLate, ""),
        needs: Needs::Nothing,
        steps: |drill| Box::pin(late(drill)),
    },
    Case {
        name: "gap",
        about: "a subscription that keeps changes for an hour has no member for two",
        layout: LAYOUT,
        expected: Expected::of(Problem::SubscriptionGap, ""),
        needs: Needs::Nothing,
        steps: |drill| Box::pin(gap(drill)),
    },
    Case {
        name: "orphan",
        about: "a subscription's keyspace is deleted and created again",
        layout: Layout::of(3, Equipment::Plain),
        expected: Expected::of(Problem::SubscriptionNotHeld, ""),
        needs: Needs::Nothing,
        steps: |drill| Box::pin(orphan(drill)),
    },
    Case {
        name: "dead-letter",
        about: "a subscription has a dead letter",
        layout: Layout::of(3, Equipment::Plain),
        expected: Expected::of(Problem::DeadLetters, ""),
        needs: Needs::Nothing,
        steps: |drill| Box::pin(dead_letter(drill)),
    },
    Case {
        name: "dead-task",
        about: "a queue has a dead task",
        layout: Layout::of(3, Equipment::Plain),
        expected: Expected::of(Problem::DeadTasks, ""),
        needs: Needs::Nothing,
        steps: |drill| Box::pin(dead_task(drill)),
    },
];

async fn abandon(drill: &mut Drill, minutes: i64) -> Result<(), String> {
    drill.testbed.operator.run_line("coracle subscription create mailer --keep 1h").await?;
    drill.begin().await?;
    drill.testbed.extras.set_clocks(minutes * 60)?;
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
