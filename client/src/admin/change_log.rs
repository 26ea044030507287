//! Creates a keyspace with further settings, and switches its change log off and on.

use std::sync::Arc;

use coracle_proto::{limits, v1};

use super::{Admin, Effect, KeyspaceState, NewKeyspace};
use crate::error::Error;
use crate::pipeline::Pipeline;

impl Admin {
    /// Like [`Admin::create_keyspace`], with the change log off. See [`Admin::set_change_log`].
    pub async fn create_keyspace_without_change_log(
        &self,
        new: NewKeyspace,
    ) -> Result<KeyspaceState, Error> {
        self.create_keyspace_in("", new, false).await
    }

    /// Like [`Admin::create_keyspace`], in a ring, and with the change log on or off. A keyspace
    /// never changes its ring.
    pub async fn create_keyspace_in(
        &self,
        ring: &str,
        new: NewKeyspace,
        change_log: bool,
    ) -> Result<KeyspaceState, Error> {
        let created = self.create(ring, new, !change_log).await?;
        self.state_of(created).await
    }

    /// Switches a keyspace's change log on or off. Without it writes cost less, open watches end,
    /// subscriptions fail, and cached reads go to the cluster. No watch can resume from a version
    /// before it was last switched on.
    pub async fn set_change_log(
        &self,
        keyspace_name: &str,
        on: bool,
        validate_only: bool,
    ) -> Result<KeyspaceState, Error> {
        limits::check_keyspace_name(keyspace_name)?;
        let request = v1::UpdateKeyspaceRequest {
            name: keyspace_name.to_owned(),
            change_log_off: Some(!on),
            validate_only,
            ..Default::default()
        };
        let changed = self.call_any(Effect::Change, |node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().cluster().update_keyspace(request).await }
        });
        self.state_of(changed.await?.keyspace.unwrap_or_default()).await
    }
}
