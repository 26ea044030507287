//! Replaces each kind of credential while the load uses it, and checks that the old one is refused.
//!
//! A client's old certificate or token is withdrawn as soon as its file is replaced, so that the
//! client usually learns of the new one from a refusal.

use std::time::Duration;

use coracle_client::ErrorKind;
use coracle_proto::credentials::{Bundle, token_id};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tokio::time::sleep;

use super::extras::{Extras, HOLD, JWT_PRINCIPAL, NODES, has_active, phase, read, replace};
use crate::testbed::Testbed;
use crate::testbed::checked_load::CheckedLoad;

const REFUSED: Option<ErrorKind> = Some(ErrorKind::Unauthenticated);

/// Life of the JWT with the new key. It ends later than the first, and the usage shows that end.
const NEW_JWT_LIFE: Duration = Duration::from_secs(4 * 3_600);

/// Rotates all credentials. `seed` determines the order in which nodes get their files.
pub(super) async fn run(
    testbed: &mut Testbed<Extras>,
    load: &CheckedLoad,
    seed: u64,
) -> Result<(), String> {
    let mut order: Vec<usize> = (0..NODES).collect();
    order.shuffle(&mut StdRng::seed_from_u64(seed));
    phase(load, "new key of the nodes", node_key(testbed, &order)).await?;
    phase(load, "new client certificate", client_certificate(testbed)).await?;
    phase(load, "new token", token(testbed)).await?;
    phase(load, "new CA", authority(testbed, &order)).await?;
    phase(load, "new JWT signing key", signing_key(testbed)).await
}

/// Copies a `node.pem` with a new key to `nodes`, and waits until `users` nodes use that key.
async fn distribute(
    testbed: &Testbed<Extras>,
    nodes: &[usize],
    users: usize,
) -> Result<(), String> {
    let bundle = Bundle::parse(&read(&testbed.operator.file("node.pem"))?);
    let holder = bundle.map_err(|error| format!("node.pem: {error}"))?.holder();
    let key = holder.ok_or("node.pem has no key")?.key_hash;
    testbed.copy_node_file(nodes)?;
    let what = format!("{users} nodes use key {key}");
    let adopted = testbed.wait_for_usage(&what, |nodes| {
        nodes.iter().filter(|node| node.key_hash == Some(key)).count() == users
    });
    adopted.await.map(drop)
}

async fn node_key(testbed: &mut Testbed<Extras>, order: &[usize]) -> Result<(), String> {
    let revoke = "cert revoke node.previous.pem";
    testbed.operator.run("cert node").await?;
    testbed.operator.is_refused(revoke, "still uses this certificate").await?;
    distribute(testbed, order, NODES).await?;
    testbed.operator.run(revoke).await?;
    let old = testbed.with_certificate("node.previous.pem");
    testbed.probe("the nodes' revoked certificate", old, REFUSED).await
}

async fn client_certificate(testbed: &mut Testbed<Extras>) -> Result<(), String> {
    testbed.operator.run("cert client app").await?;
    let old = testbed.with_certificate("app.previous.pem");
    testbed.probe("a replaced certificate", old.clone(), None).await?;
    testbed.operator.run("cert revoke app.previous.pem").await?;
    testbed.probe("a revoked certificate", old, REFUSED).await
}

async fn token(testbed: &mut Testbed<Extras>) -> Result<(), String> {
    let operator = &testbed.operator;
    let old = read(&operator.file("app.token"))?;
    replace(&operator.file("old.token"), &old)?;
    let old = String::from_utf8_lossy(&old);
    let id = token_id(old.trim()).ok_or("app.token has no token")?;
    operator.run("access token new app --out new.token").await?;
    replace(&operator.file("app.token"), read(&operator.file("new.token"))?)?;
    let old = testbed.with_token("old.token");
    testbed.probe("a replaced token", old.clone(), None).await?;
    testbed.operator.run(&format!("access token rm {id}")).await?;
    testbed.probe("a removed token", old, REFUSED).await
}

async fn authority(testbed: &mut Testbed<Extras>, order: &[usize]) -> Result<(), String> {
    let (who, outdated) = ("a certificate of the old CA", testbed.new_principal("outdated").await?);
    let old_ca = testbed.wait_for_usage("all nodes report", |_| true).await?[0].authority;
    testbed.operator.run("cert rotate").await?;
    // For a while, one node has the new CA and the others have never seen it.
    distribute(testbed, &order[..1], 1).await?;
    sleep(HOLD).await;
    distribute(testbed, &order[1..], NODES).await?;
    testbed.probe(who, outdated.clone(), None).await?;

    testbed.operator.shows("usage", "callers with another CA").await?;
    testbed.operator.run("cert client app").await?;
    let renewed = testbed.wait_for_usage("no caller uses the old CA", |nodes| {
        !nodes.iter().any(|node| has_active(node, |caller| caller.authority == old_ca))
    });
    renewed.await?;

    testbed.operator.run("cert rotate --finish").await?;
    testbed.copy_node_file(order)?;
    let finished = testbed.wait_for_usage("no node trusts the old CA", |nodes| {
        !nodes.iter().flat_map(|node| &node.trusted).any(|ca| Some(*ca) == old_ca)
    });
    finished.await?;
    testbed.probe(who, outdated, REFUSED).await
}

/// The cluster learns of the new key only from the load's first JWT that names it.
async fn signing_key(testbed: &Testbed<Extras>) -> Result<(), String> {
    testbed.extras.issuer.add_key()?;
    let end_ms = testbed.write_jwt(NEW_JWT_LIFE)?;
    let accepted = testbed.wait_for_usage("a node accepts the new JWT", |nodes| {
        let mut callers = nodes.iter().flat_map(|node| &node.callers);
        callers.any(|it| it.principal == JWT_PRINCIPAL && it.expires_at_ms >= Some(end_ms))
    });
    accepted.await.map(drop)
}
