//! Migrates a plain cluster to enforced grants in four steps, and undoes each of them.

use coracle_client::ErrorKind;

use super::extras::{Extras, NODES, PRINCIPALS, Stage, has_active, phase};
use crate::testbed::Testbed;
use crate::testbed::checked_load::CheckedLoad;

/// Takes a plain cluster to enforced grants.
pub(super) async fn forward(
    testbed: &mut Testbed<Extras>,
    load: &CheckedLoad,
) -> Result<(), String> {
    phase(load, "1 nodes' credentials", testbed.roll(0..NODES, Stage::Insecure)).await?;
    phase(load, "2 clients' credentials", secure_clients(testbed, load)).await?;
    phase(load, "3 TLS only", refuse_plain_text(testbed)).await?;
    phase(load, "4 enforced", enforce(testbed)).await
}

/// Undoes [`forward`]. Tokens and the issuer stay in the policy.
pub(super) async fn back(testbed: &mut Testbed<Extras>, load: &CheckedLoad) -> Result<(), String> {
    phase(load, "undo 4: open", open(testbed)).await?;
    phase(load, "undo 3: insecure", testbed.roll(0..NODES, Stage::Insecure)).await?;
    phase(load, "undo 2: plain clients", plain_clients(testbed, load)).await?;
    phase(load, "undo 1: plain nodes", testbed.roll(0..NODES, Stage::Plain)).await
}

async fn secure_clients(testbed: &mut Testbed<Extras>, load: &CheckedLoad) -> Result<(), String> {
    testbed.administer_with_tls(true)?;
    testbed.operator.shows("usage", "callers that still use plain text").await?;
    testbed.create_load_credentials().await?;
    load.set_clients(testbed.secure_clients()?);
    Ok(())
}

async fn refuse_plain_text(testbed: &mut Testbed<Extras>) -> Result<(), String> {
    let drained = testbed.wait_for_usage("no caller uses plain text", |nodes| {
        !nodes.iter().any(|node| has_active(node, |caller| caller.plain_text))
    });
    drained.await?;
    let last = NODES - 1;
    testbed.roll(0..last, Stage::Secure).await?;
    let one_left = testbed.wait_for_usage("one node is insecure", |nodes| {
        nodes.iter().filter(|node| node.insecure).count() == 1
    });
    one_left.await?;
    testbed.operator.is_refused("access mode enforced", "accepts plain text").await?;
    testbed.roll([last], Stage::Secure).await
}

async fn enforce(testbed: &mut Testbed<Extras>) -> Result<(), String> {
    testbed.operator.run("access mode observe").await?;
    testbed.operator.run("cert client stranger").await?;
    let (who, stranger) = ("a client without a grant", testbed.with_certificate("stranger.pem"));
    testbed.probe(who, stranger.clone(), None).await?;
    for principal in PRINCIPALS {
        testbed.grant(principal).await?;
    }
    testbed.operator.run("access mode enforced").await?;
    testbed.probe(who, stranger, Some(ErrorKind::NotAllowed)).await?;
    testbed.probe("a client without TLS", testbed.plain(), Some(ErrorKind::Unauthenticated)).await
}

async fn open(testbed: &Testbed<Extras>) -> Result<(), String> {
    testbed.operator.run("access mode observe").await?;
    for principal in PRINCIPALS {
        let revoke = format!("access revoke scan,write default --from {principal}");
        testbed.operator.run(&revoke).await?;
    }
    testbed.operator.run("access mode open").await
}

async fn plain_clients(testbed: &mut Testbed<Extras>, load: &CheckedLoad) -> Result<(), String> {
    load.set_clients(testbed.plain_clients()?);
    testbed.administer_with_tls(false)?;
    let drained = testbed.wait_for_usage("no caller uses TLS", |nodes| {
        !nodes.iter().any(|node| has_active(node, |caller| !caller.plain_text))
    });
    drained.await.map(drop)
}
