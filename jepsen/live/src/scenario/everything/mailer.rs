//! Checks what a new member of the subscription `mailer` receives first. It subscribes to the
//! keyspace that is created again, and whose id therefore differs in the restored cluster.

use std::time::Duration;

use coracle_client::Error;
use coracle_client::subscription::{Member, Message};
use futures_util::TryStreamExt;
use tokio::time::timeout;

use super::extras::{APP, Extras, ORDERS};
use crate::testbed::Testbed;

/// Deadline for a member's first message, and for leaving.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(60);

/// Creates the subscription, and checks that it delivers.
pub(super) async fn create(testbed: &mut Testbed<Extras>) -> Result<(), String> {
    testbed.operator.run(&format!("subscription create mailer --keyspace {ORDERS}")).await?;
    testbed.grant(APP, "subscriptions --prefix mailer/").await?;
    testbed.grant(APP, "queues --prefix mailer-failed/").await?;
    delivers(testbed).await
}

/// Checks that the subscription does not follow its keyspace's name, and removes it.
pub(super) async fn remove_orphan(testbed: &mut Testbed<Extras>) -> Result<(), String> {
    let (_, first) = join(testbed).await?;
    let ends = first.as_ref().is_err_and(|it| it.to_string().contains("subscription rm mailer"));
    judge(testbed, "a member of the deleted keyspace's subscription ends", ends, &first);
    testbed.operator.run("subscription rm mailer --yes").await
}

/// Checks that the restored subscription reports its lost changes, and then delivers again.
pub(super) async fn resume(testbed: &mut Testbed<Extras>) -> Result<(), String> {
    let (member, first) = join(testbed).await?;
    let is_gap = matches!(first, Ok(Some(Message::Gap { .. })));
    judge(testbed, "the restored subscription reports a gap", is_gap, &first);
    drop(first);
    leave(member).await?;
    // Further gaps could skip the next write.
    testbed.operator.run("subscription seek mailer --now --yes").await?;
    delivers(testbed).await
}

async fn delivers(testbed: &mut Testbed<Extras>) -> Result<(), String> {
    let written = testbed.client(APP)?.keyspace(ORDERS).put("mail", "x").await;
    let version = written.map_err(|error| format!("write to {ORDERS}: {error}"))?.version;
    let (member, first) = join(testbed).await?;
    let is_write =
        matches!(&first, Ok(Some(Message::Change(it))) if it.change().version == version);
    judge(testbed, "the subscription delivers a new write, and nothing older", is_write, &first);
    if let Ok(Some(Message::Change(delivery))) = first {
        delivery.ack();
    }
    leave(member).await
}

type Received = Result<Option<Message>, Error>;

async fn join(testbed: &Testbed<Extras>) -> Result<(Member, Received), String> {
    let mut member = testbed.client(APP)?.subscribe("mailer").stream();
    let first = timeout(MEMBER_TIMEOUT, member.try_next()).await;
    let first = first.map_err(|_| format!("a member received nothing in {MEMBER_TIMEOUT:?}"))?;
    Ok((member, first))
}

async fn leave(member: Member) -> Result<(), String> {
    let left = timeout(MEMBER_TIMEOUT, member.leave()).await;
    let left = left.map_err(|_| format!("a member did not leave in {MEMBER_TIMEOUT:?}"))?;
    left.map_err(|error| format!("leave the subscription: {error}"))
}

fn judge(testbed: &mut Testbed<Extras>, claim: &str, holds: bool, first: &Received) {
    let problem = (!holds).then(|| format!("it received {first:?}"));
    testbed.check(claim, problem.as_slice());
}
