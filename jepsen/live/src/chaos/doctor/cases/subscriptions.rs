//! Tests a subscription without members. The nodes' clocks let the time pass.

use coracle_server_diagnosis::Problem;

use crate::chaos::doctor::case::{Case, Needs};
use crate::chaos::doctor::drill::{Drill, Expected};
use crate::chaos::doctor::testbed::{Equipment, Layout};

const LAYOUT: Layout = Layout::of(3, Equipment::Clocks);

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
