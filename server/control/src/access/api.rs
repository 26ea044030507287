//! Reads and changes the policy, collects usage, and records erasures. The node that a request
//! entered has authorized it.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::access_call::Kind as Call;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::DELETED_KEYSPACE_PREFIX;
use coracle_proto::v1::AccessMode;
use coracle_proto::v1::change_policy_request::Change;
use coracle_proto::{peer, rings, v1};
use coracle_server_planner::record_set::RecordSet;
use coracle_server_security::access::change::{self, Circumstances};
use coracle_server_security::jwt;
use coracle_storage_env::Mutant;
use tokio::time::timeout;

use super::round::Ask;
use super::state::AccessControl;
use crate::reply::{decode, encode, try_again, unknown_request};

/// How long setting an issuer waits for its keys. After it, they are fetched in the background.
const FIRST_FETCH_TIMEOUT: Duration = Duration::from_secs(2);

impl AccessControl {
    /// Answers a request on the controller.
    pub(crate) async fn handle_access_call(&self, call: peer::AccessCall) -> Result<Bytes, Fault> {
        let (mut policy, _) = self.records.load_policy().await?;
        match call.kind {
            Some(Call::GetPolicy(_)) => {
                let is_live = self.live_keyspaces().await?;
                change::drop_deleted(&mut policy, &is_live);
                policy.tokens.iter_mut().for_each(|token| token.hash.clear());
                encode(&v1::GetPolicyResponse { policy: Some(policy) })
            }
            Some(Call::ChangePolicy(body)) => {
                let change = decode::<v1::ChangePolicyRequest>(body)?.change;
                let change = change.ok_or_else(unknown_request)?;
                encode(&self.change_policy(&policy, change, call.within_keyspace).await?)
            }
            Some(Call::GetUsage(_)) => {
                let nodes = self.usage_of_nodes(&policy).await;
                let stored = self.observed.lock().stored().into_iter();
                let stored = stored.map(|(keyspace, bytes)| v1::StoredBytes { keyspace, bytes });
                encode(&v1::GetUsageResponse { nodes, stored: stored.collect() })
            }
            Some(Call::RecordErasure(body)) => {
                let erasure = v1::Erasure { erased_at_ms: self.records.now_ms(), ..decode(body)? };
                self.records.put_erasure(&erasure).await?;
                let nodes = self.usage_of_nodes(&policy).await;
                let holders = holders(&self.records.load().await?, &erasure);
                let silent =
                    nodes.iter().filter(|it| !it.error.is_empty() && holders.contains(&it.node));
                encode(&v1::RecordErasureResponse {
                    forget_after_ms: nodes.iter().map(|it| it.forget_after_ms).max().unwrap_or(0),
                    unreached_nodes: silent.map(|node| node.node).collect(),
                    ..Default::default()
                })
            }
            Some(Call::ListErasures(body)) => {
                let token = decode::<v1::ListErasuresRequest>(body)?.resume_token;
                encode(&self.records.list_erasures(token).await?)
            }
            None => Err(unknown_request()),
        }
    }

    /// Refuses a primary's policy that revokes the key of a node of this standby.
    pub(crate) async fn check_adoptable(&self, adopted: &v1::Policy) -> Result<(), Fault> {
        let (own, _) = self.records.load_policy().await?;
        let is_new =
            |key: &&v1::RevokedKey| own.revoked.iter().all(|it| it.key_hash != key.key_hash);
        let new: Vec<_> = adopted.revoked.iter().filter(is_new).collect();
        if new.is_empty() || Mutant::PromotesUnchecked.enabled() {
            return Ok(());
        }
        let nodes = self.usage_of_nodes(&own).await;
        let refuse = |reason, why: &str| {
            let message = format!("the primary has revoked a certificate, and the standby's {why}");
            Fault::new(reason, message)
        };
        for key in new {
            check_unused(&nodes, key).map_err(|fault| refuse(fault.reason, &fault.message))?;
            check_replaced(&nodes, key).map_err(|why| refuse(Reason::NoQuorum, &why))?;
        }
        Ok(())
    }

    /// Replaces the policy with that of a standby's primary, and sends it to the nodes. Keys that
    /// are revoked here stay so. `keyspaces` has the ids that exist.
    pub(crate) async fn adopt_policy(
        &self,
        mut adopted: v1::Policy,
        keyspaces: BTreeSet<u32>,
    ) -> Result<(), Fault> {
        self.check_adoptable(&adopted).await?;
        change::drop_deleted(&mut adopted, &|id| keyspaces.contains(&id));
        let replace = |policy: &mut v1::Policy| {
            let own = std::mem::replace(policy, adopted.clone());
            policy.revision = own.revision;
            let is_new = |key: &v1::RevokedKey| {
                adopted.revoked.iter().all(|other| other.key_hash != key.key_hash)
            };
            policy.revoked.extend(own.revoked.into_iter().filter(is_new));
            Ok(())
        };
        let result = self.records.change_policy(replace).await??;
        self.usage_of_nodes(&result.policy).await;
        Ok(())
    }

    async fn usage_of_nodes(&self, policy: &v1::Policy) -> Vec<v1::NodeUsage> {
        let nodes = self.access_round(policy, &Ask::Callers).await;
        nodes.into_iter().map(|node| node.usage).collect()
    }

    async fn change_policy(
        &self,
        before: &v1::Policy,
        mut change: Change,
        within_keyspace: u32,
    ) -> Result<v1::ChangePolicyResponse, Fault> {
        let mut warnings = self.prepare_change(before, &mut change).await?;
        let is_live = self.live_keyspaces().await?;
        let now_ms = self.records.now_ms();
        let circumstances = Circumstances { now_ms, is_live: &is_live, within_keyspace };
        let apply = |policy: &mut v1::Policy| {
            let mut old = policy.clone();
            change::drop_deleted(&mut old, &is_live);
            let warnings = change::apply(policy, &change, &circumstances);
            warnings.map(|warnings| (change::settings(&old, &change), warnings))
        };
        let changing = self.records.change_policy_unless_retired(apply);
        let result = changing.await??;
        let (old_settings, advice) = result.output;
        warnings.extend(advice);
        let revision = result.policy.revision;
        let nodes = self.usage_of_nodes(&result.policy).await;
        if let Change::Revoke(revoked) = &change {
            change::check_revoked(&result.policy, revoked)?;
        }
        let unreached = nodes.iter().filter(|node| node.revision < Some(revision));
        let unreached_nodes = unreached.map(|node| node.node).collect();
        Ok(v1::ChangePolicyResponse {
            revision,
            changed: result.changed,
            unreached_nodes,
            warnings,
            before: old_settings,
            after: change::settings(&result.policy, &change),
        })
    }

    /// Returns a test of whether a keyspace id exists and is not deleted.
    async fn live_keyspaces(&self) -> Result<impl Fn(u32) -> bool + Send + Sync, Fault> {
        let records = self.records.load().await?;
        let keyspaces = records.map.keyspaces.iter();
        let live = keyspaces.filter(|it| !it.name.starts_with(DELETED_KEYSPACE_PREFIX));
        let live: BTreeSet<u32> = live.map(|keyspace| keyspace.id).collect();
        let next = records.ids.next_keyspace;
        // A keyspace that was created after this read is live too.
        Ok(move |id: u32| id >= next || live.contains(&id))
    }

    /// Checks a change against the nodes, and completes it. Returns warnings.
    async fn prepare_change(
        &self,
        before: &v1::Policy,
        change: &mut Change,
    ) -> Result<Vec<String>, Fault> {
        let enforced = i32::from(AccessMode::Enforced);
        match change {
            Change::Mode(mode) if *mode == enforced && before.mode != enforced => {
                check_enforceable(&self.usage_of_nodes(before).await)?;
            }
            Change::RevokeKey(key) => {
                let nodes = self.usage_of_nodes(before).await;
                check_unused(&nodes, key)?;
                check_replaced(&nodes, key).map_err(try_again)?;
                if nodes.iter().any(|node| node.trusted.contains(&key.key_hash)) {
                    let warning = "this is the key of a CA, whose certificates stay valid: replace \
                                   it with coracle cert rotate";
                    return Ok(vec![warning.to_owned()]);
                }
            }
            Change::SetIssuer(issuer) if !issuer.fixed_keys => {
                let (net, exec) = (&*self.net, &*self.exec);
                let login = self.access.issuer_login();
                let fetch = jwt::fetch_keys(net, exec, self.records.now_ms(), issuer, login);
                let fetched = timeout(FIRST_FETCH_TIMEOUT, fetch).await;
                let fetched = fetched.unwrap_or(Err("the issuer answers slowly".to_owned()));
                issuer.jwks = fetched.clone().unwrap_or_default();
                if let Err(why) = fetched {
                    return Ok(vec![format!("no keys were fetched yet, and it is retried: {why}")]);
                }
            }
            _ => {}
        }
        Ok(Vec::new())
    }
}

/// Returns the nodes whose disks may hold erased values: those of the keyspace's ring, and those
/// that have yet to destroy a replica of it. The ring of a merged shard is no longer known.
fn holders(records: &RecordSet, erasure: &v1::Erasure) -> BTreeSet<u64> {
    let (map, id) = (&records.map, erasure.keyspace.as_ref().map(|keyspace| keyspace.id));
    let Some(keyspace) = map.keyspaces.iter().find(|it| Some(it.id) == id) else {
        return map.nodes.iter().map(|node| node.id).collect();
    };
    let is_foreign = |shard| map.shards.iter().any(|it| it.id == shard && it.ring != keyspace.ring);
    let mut nodes = rings::nodes(map, keyspace.ring);
    nodes.extend(records.leaving.iter().filter(|it| !is_foreign(it.shard)).map(|it| it.node));
    nodes
}

/// Refuses enforcement while a node would let callers bypass it, or may do so.
fn check_enforceable(nodes: &[v1::NodeUsage]) -> Result<(), Fault> {
    let obstacle = |node: &v1::NodeUsage| match (node.node, node.error.as_str()) {
        (id, "") if node.insecure => {
            Some(format!("n{id} accepts plain text: restart it without --insecure"))
        }
        (_, "") => None,
        (id, why) => Some(format!(
            "n{id} did not confirm its settings ({why}): start or upgrade it, or stop it and: \
             coracle node gone n{id}"
        )),
    };
    match nodes.iter().find_map(obstacle) {
        Some(why) => Err(Fault::new(Reason::Conflict, format!("cannot enforce access yet: {why}"))),
        None => Ok(()),
    }
}

/// Refuses to revoke a key that would cut a node off.
fn check_unused(nodes: &[v1::NodeUsage], key: &v1::RevokedKey) -> Result<(), Fault> {
    let Some(user) = nodes.iter().find(|node| node.key_hash == key.key_hash) else { return Ok(()) };
    let message = format!(
        "n{} still uses this certificate: coracle cert node, copy the new node.pem to every node, \
         and try again after 10 s",
        user.node
    );
    Err(Fault::new(Reason::Conflict, message))
}

/// Refuses a key while a node's connections still use it, which ends soon after a renewal.
fn check_replaced(nodes: &[v1::NodeUsage], key: &v1::RevokedKey) -> Result<(), String> {
    match nodes.iter().find(|node| node.previous_key_hash == key.key_hash) {
        Some(user) => Err(format!("n{} is replacing its connections: try again", user.node)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_erasure_concerns_its_ring_and_the_nodes_that_are_leaving_it() {
        let (mut records, ring) = coracle_server_planner::testing::two_rings();
        records.map.keyspaces.push(v1::Keyspace { id: 7, ring, ..Default::default() });
        let leaving = |(shard, node)| peer::LeavingReplica { shard, node, ..Default::default() };
        records.leaving = [(1, 1), (3, 4)].map(leaving).to_vec();
        let keyspace = Some(v1::KeyspaceRef { id: 7, ..Default::default() });
        let erasure = v1::Erasure { keyspace, ..Default::default() };
        assert_eq!(holders(&records, &erasure), [4, 5, 6, 7, 8].into());
    }

    #[test]
    fn enforcement_needs_every_node_to_be_known_as_secure() {
        let secure = v1::NodeUsage { node: 1, key_hash: "a".into(), ..Default::default() };
        let why = |other: v1::NodeUsage| {
            check_enforceable(&[secure.clone(), v1::NodeUsage { node: 2, ..other }])
                .map_err(|fault| fault.message)
        };
        assert_eq!(why(secure.clone()), Ok(()));
        let insecure = v1::NodeUsage { insecure: true, ..secure.clone() };
        assert!(why(insecure).unwrap_err().contains("n2 accepts plain text"));
        let old = v1::NodeUsage { error: "old".to_owned(), ..Default::default() };
        assert!(why(old).unwrap_err().contains("node gone n2"));
        let key = |hash: &'static str| v1::RevokedKey { key_hash: hash.into(), names: "".into() };
        let nodes = [secure];
        assert!(
            check_unused(&nodes, &key("a")).is_err() && check_unused(&nodes, &key("b")).is_ok()
        );
    }
}
