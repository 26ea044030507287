//! Provides the admin calls that change the number of nodes and of voters.

use std::sync::Arc;

use coracle_proto::v1;
pub use v1::{Scale, SetScaleResponse as ScaleChange, SetVotersResponse as VotersChange};

use super::{Admin, Effect};
use crate::error::Error;
use crate::pipeline::Pipeline;

impl Admin {
    /// Returns the size of each region that has one set, from a confirmed read.
    pub async fn scales(&self) -> Result<Vec<Scale>, Error> {
        let call = |node: Arc<Pipeline>| async move {
            node.connection().admin().get_scale(v1::GetScaleRequest {}).await
        };
        Ok(self.call_any(Effect::Read, call).await?.scales)
    }

    /// Keeps a region between `min` and `max` nodes; with 0 for both, stops managing its size.
    /// `region` may be empty if there is only one. Returns once the bounds are recorded. With
    /// `validate_only`, only reports the changes.
    pub async fn set_scale(
        &self,
        region: &str,
        min: u32,
        max: u32,
        validate_only: bool,
    ) -> Result<ScaleChange, Error> {
        let call = |node: Arc<Pipeline>| {
            let request =
                v1::SetScaleRequest { region: region.to_owned(), min, max, validate_only };
            async move { node.connection().admin().set_scale(request).await }
        };
        match validate_only {
            true => self.call_any(Effect::Read, call).await,
            false => self.call_any(Effect::IdempotentChange, call).await,
        }
    }

    /// Sets the voters per shard to 1, 3 or 5. Returns once that is recorded; replicas follow. With
    /// `validate_only`, only reports the plan.
    pub async fn set_voters(
        &self,
        voters: u32,
        validate_only: bool,
    ) -> Result<VotersChange, Error> {
        let call = |node: Arc<Pipeline>| {
            let request = v1::SetVotersRequest { voters, validate_only };
            async move { node.connection().admin().set_voters(request).await }
        };
        match validate_only {
            true => self.call_any(Effect::Read, call).await,
            false => self.call_any(Effect::IdempotentChange, call).await,
        }
    }
}
