//! Connects to the access service, and reports the errors and results of its calls.

use std::fmt::Display;

use bytes::Bytes;
use coracle_cli_base::args::{Addressing, Encoding, Global};
use coracle_cli_base::context::client;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::Output;
use coracle_cli_base::quote::printable;
use coracle_client::admin::access::{ALL_KEYSPACES, Access, Policy, PolicyChanged};
use coracle_client::{Client, Error};
use serde::Serialize;

/// A connection to the selected cluster.
pub(super) struct Connection {
    pub(super) client: Client,
    pub(super) access: Access,
}

impl Connection {
    pub(super) async fn open(global: &Global) -> Result<Connection, Failure> {
        let (_, client) = client(global).await?;
        Ok(Connection { access: client.admin().access(), client })
    }

    pub(super) async fn policy(&self) -> Result<Policy, Failure> {
        self.access
            .policy()
            .await
            .map_err(|error| Failure::change("read the access policy", &error))
    }
}

/// The result of a change of the policy.
#[derive(Debug, Default, Serialize)]
#[serde(transparent)]
pub(super) struct Change(PolicyChanged);

/// Converts the result of a call that tried to do `what`.
pub(super) fn changed(
    what: impl Display,
    result: Result<PolicyChanged, Error>,
) -> Result<Change, Failure> {
    result.map(Change).map_err(|error| Failure::change(what, &error))
}

impl Change {
    /// Prints `done` with the old and new settings, or `as_before` if the policy was already as
    /// requested, and then finishes.
    pub(super) fn print(
        &self,
        done: &str,
        as_before: &str,
        output: &Output,
    ) -> Result<(), Failure> {
        output.item("PolicyChange", self, || self.text(done, as_before))?;
        self.finish(output)
    }

    fn text(&self, done: &str, as_before: &str) -> String {
        let PolicyChanged { changed, before, after, .. } = &self.0;
        // A change also counts as one if it only drops what belonged to a deleted keyspace.
        if !changed || (before.is_some() && before == after) {
            return format!("nothing changed: {}", printable(as_before));
        }
        let mut lines = vec![printable(done)];
        for (label, settings) in [("was", before), ("now", after)] {
            lines.extend(settings.iter().map(|it| format!("  {label}: {}", printable(it))));
        }
        lines.join("\n")
    }

    /// Prints the warnings. Fails if the change has not reached every node.
    pub(super) fn finish(&self, output: &Output) -> Result<(), Failure> {
        output.flush()?;
        for warning in &self.0.warnings {
            output.note(&format!("warning: {}", printable(warning)));
        }
        if self.0.unreached_nodes.is_empty() {
            return Ok(());
        }
        let nodes = node_names(&self.0.unreached_nodes);
        let what = format!("the change is stored, but has not reached {nodes}");
        Err(Failure::new(Exit::Unhealthy, what).next(
            "a node uses its previous policy until it is reached: see coracle doctor, and rerun \
             coracle usage until no node is behind",
        ))
    }
}

/// Decodes a key or prefix argument. A missing one is empty.
pub(super) fn decode(
    encoding: Option<Encoding>,
    what: &str,
    text: Option<&str>,
) -> Result<Bytes, Failure> {
    coracle_cli_base::encoding::decode_argument(
        &Addressing { keyspace: None, encoding },
        what,
        text.unwrap_or_default(),
    )
}

/// Formats a keyspace for a sentence: `keyspace shop`, `all keyspaces`.
pub(super) fn keyspace_phrase(name: &str) -> String {
    match name {
        ALL_KEYSPACES => "all keyspaces".to_owned(),
        name => format!("keyspace {}", printable(name)),
    }
}

/// Formats nodes: `n1, n3`.
pub(super) fn node_names(nodes: &[impl Display]) -> String {
    nodes.iter().map(|node| format!("n{node}")).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use coracle_client::NodeId;

    use super::*;

    #[test]
    fn unreached_nodes_are_named_and_fail_the_command() {
        let output = Output::new(&Global::default());
        assert_eq!(Change::default().finish(&output), Ok(()));
        let mut partial = Change::default();
        partial.0.unreached_nodes.extend([NodeId(2), NodeId(5)]);
        let failure = partial.finish(&output).unwrap_err();
        assert_eq!(failure.exit, Exit::Unhealthy);
        assert!(failure.what.ends_with("has not reached n2, n5"), "{failure:?}");
    }

    #[test]
    fn a_change_shows_the_old_and_new_settings() {
        let mut change = Change::default();
        change.0.changed = true;
        assert_eq!(change.text("set", "as it was"), "set");
        (change.0.before, change.0.after) = (Some("open".to_owned()), Some("observe".to_owned()));
        assert_eq!(change.text("set", "as it was"), "set\n  was: open\n  now: observe");
        change.0.after = Some("open".to_owned());
        assert_eq!(change.text("set", "as it was"), "nothing changed: as it was");
    }
}
