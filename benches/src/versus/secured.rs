//! Creates the certificates and the access policy of secured variants.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use coracle_client::Client;
use coracle_client::admin::access::{Grant, Limit, Mode, PolicyChanged, Role};
use coracle_proto::reason::Reason;
use tempfile::TempDir;
use tokio::process::Command;

use crate::cluster::temporary_dir;
use crate::failure::Failure;
use crate::rounds::KEYSPACE;

/// Names of the certificates and limits of the measured principal, and of its greedy neighbour.
pub(super) const QUIET: &str = "quiet";
pub(super) const GREEDY: &str = "greedy";

/// The prefix of all keys of a workload.
const PREFIX: &str = "key/";

/// Number of grants to other principals.
const OTHER_GRANTS: usize = 100;

/// Operations per second of a limit that is charged, but that no load reaches.
pub(super) const NEVER_REACHED: u64 = 1_000_000_000_000;

/// A CA with certificates in a temporary directory, which is removed on drop.
pub(super) struct Certificates {
    dir: TempDir,
}

impl Certificates {
    /// Runs `coracle cert` for the nodes and for each of `clients`, below `parent`.
    pub(super) async fn create(
        program: &Path,
        parent: &Path,
        clients: &[&str],
    ) -> Result<Certificates, Failure> {
        let dir = temporary_dir(parent)?;
        let clients = clients.iter().map(|name| ["client", name]);
        for args in std::iter::once(["new", "127.0.0.1"]).chain(clients) {
            let mut command = Command::new(program);
            command.arg("cert").args(args).arg("--dir").arg(dir.path()).stdin(Stdio::null());
            let output = command.kill_on_drop(true).output().await;
            let output = output.map_err(Failure::of(format!("start {}", program.display())))?;
            if !output.status.success() {
                let (args, why) = (args.join(" "), String::from_utf8_lossy(&output.stderr));
                return Err(Failure::new(format!("coracle cert {args}: {}", why.trim())));
            }
        }
        Ok(Certificates { dir })
    }

    /// Returns the credentials file of the nodes.
    pub(super) fn node(&self) -> PathBuf {
        self.dir.path().join("node.pem")
    }

    /// Returns the credentials file of a client.
    pub(super) fn client(&self, name: &str) -> PathBuf {
        self.dir.path().join(format!("{name}.pem"))
    }
}

/// Returns grants to other principals, followed by those that let `principal` run a workload.
fn grants(principal: &str) -> Vec<Grant> {
    let other = |number| {
        let grant = Grant::new(format!("cert:other-{number}"), Role::Read, KEYSPACE);
        grant.with_prefix(format!("other-{number}/"))
    };
    let own = |role| Grant::new(principal, role, KEYSPACE).with_prefix(PREFIX);
    (0..OTHER_GRANTS).map(other).chain([Role::Write, Role::Read].map(own)).collect()
}

/// Adds the [`grants`] for `principal`, and enforces them.
pub(super) async fn enforce(admin: &Client, principal: &str) -> Result<(), Failure> {
    let access = admin.admin().access();
    on_all_nodes("add grants", access.grant(&grants(principal)).await)?;
    on_all_nodes("enforce the grants", access.set_mode(Mode::Enforced).await)
}

/// Sets the limit `name` on the operations per second of a principal; `None` removes it.
pub(super) async fn set_limit(
    admin: &Client,
    name: &str,
    principal: &str,
    operations_per_second: Option<u64>,
) -> Result<(), Failure> {
    let access = admin.admin().access();
    let Some(operations_per_second) = operations_per_second else {
        return on_all_nodes("remove a limit", access.remove_limit(name).await);
    };
    let mut limit = Limit::new(name);
    limit.principal = Some(principal.to_owned());
    limit.operations_per_second = operations_per_second;
    on_all_nodes("set a limit", access.set_limit(&limit).await)
}

/// Fails unless every node applies a change of the policy.
fn on_all_nodes(
    what: &str,
    result: Result<PolicyChanged, coracle_client::Error>,
) -> Result<(), Failure> {
    match result.map_err(Failure::of(what))?.unreached_nodes.len() {
        0 => Ok(()),
        count => Err(Failure::new(format!("{what}: {count} nodes were not reached"))),
    }
}

/// Fails unless the cluster refuses `client` a key outside its grants. Otherwise a benchmark could
/// measure a policy that is not in force.
pub(super) async fn check_enforced(client: Client) -> Result<(), Failure> {
    let read = client.get("not granted").await;
    client.close().await;
    let refusals = [Reason::NotAllowed, Reason::Unauthenticated].map(|it| Some(it.as_str()));
    match read {
        Err(error) if refusals.contains(&error.reason()) => Ok(()),
        Err(error) => Err(Failure::new(format!("check that grants are enforced: {error}"))),
        Ok(_) => Err(Failure::new("the cluster served a key outside the client's grants")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::key;

    #[test]
    fn only_the_principal_may_use_the_keys_of_a_workload() {
        let grants = grants("anyone");
        let covering = grants.iter().filter(|grant| key(7).starts_with(&grant.prefix));
        let covering: Vec<_> = covering.map(|it| (it.principal.as_str(), it.role)).collect();
        assert_eq!(covering, [("anyone", Role::Write), ("anyone", Role::Read)]);
        assert_eq!(grants.len(), OTHER_GRANTS + 2);
    }

    #[tokio::test]
    async fn a_failed_cert_command_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let created = Certificates::create(Path::new("false"), dir.path(), &[]).await;
        let failure = created.err().unwrap().to_string();
        assert!(failure.starts_with("coracle cert new"), "{failure}");
    }
}
