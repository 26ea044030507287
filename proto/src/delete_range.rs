//! Validates a delete-range request and resolves its bounds, entity and resume token. The server
//! and the client's fake cluster share these rules.

use bytes::Bytes;

use crate::entity;
use crate::limits;
use crate::reason::{Fault, Reason, metadata};
use crate::ring::{Arc, Position};
use crate::shard_map::{Keyspace, SYSTEM_KEYSPACE, ShardMap};
use crate::token::{DeleteToken, TokenError, check_map_is_current};
use crate::v1;

/// A validated delete-range request with a non-empty range.
#[derive(Clone, Debug)]
pub struct Asked {
    /// The first key.
    pub start: Bytes,
    /// Exclusive end; `None` means the end of the keyspace.
    pub end: Option<Bytes>,
    /// Ring position, if the range lies within one entity.
    pub position: Option<Position>,
    /// The decoded resume token.
    pub token: Option<DeleteToken>,
}

/// Validates a request. Returns `None` if its range is empty.
pub fn read(
    map: &ShardMap,
    keyspace: &Keyspace,
    request: &v1::DeleteRangeRequest,
) -> Result<Option<Asked>, Fault> {
    limits::check_delete_range(request)?;
    let bounds = entity::bounds(&request.start, &request.end, &request.prefix);
    let Some((start, end)) = bounds else { return Ok(None) };
    let entity = keyspace.rule.entity_of_range(&start, end.as_deref().unwrap_or_default());
    check(keyspace, request, entity.is_some())?;
    let position = entity.map(|entity| map.position_of(keyspace, entity));
    let token = decode_token(map, keyspace, request)?;
    Ok(Some(Asked { start: start.into(), end: end.map(Bytes::from), position, token }))
}

/// Refuses a range that reaches an end of the keyspace, unless the request says that it means to.
/// An unset variable or a forgotten argument gives such a range. `remedy` says how to set `all`.
pub fn check_bounded(request: &v1::DeleteRangeRequest, remedy: &str) -> Result<(), Fault> {
    let has_bounds = !request.start.is_empty() && !request.end.is_empty();
    // A token comes from a call that has passed this check.
    if request.all || has_bounds || !request.prefix.is_empty() || !request.resume_token.is_empty() {
        return Ok(());
    }
    let message = format!(
        "a delete-range needs a prefix, or a start and an end, that are not empty: to delete up to \
         an end of the keyspace, {remedy}"
    );
    Err(Fault::invalid("all", message))
}

/// Returns the arc that holds only `position`.
pub fn arc_of(position: Position) -> Arc {
    let Position(at) = position;
    Arc::new(at, at.wrapping_add(1)).expect("the last position ends at 2^64")
}

fn check(
    keyspace: &Keyspace,
    request: &v1::DeleteRangeRequest,
    is_one_entity: bool,
) -> Result<(), Fault> {
    if keyspace.id == SYSTEM_KEYSPACE {
        let message = "delete-range is not allowed in the system keyspace";
        return Err(Fault::new(Reason::NotAllowed, message));
    }
    if request.atomic && !is_one_entity {
        let message = format!(
            "the range may hold several entities of keyspace {}: use one entity's prefix, or \
             delete in steps, without atomic",
            keyspace.name
        );
        return Err(Fault::new(Reason::CrossEntity, message)
            .with(metadata::KEYSPACE, &keyspace.name)
            .with(metadata::FIELD, "atomic"));
    }
    if request.atomic && !request.resume_token.is_empty() {
        let message = "an atomic delete-range cannot be resumed";
        return Err(Fault::invalid("resume_token", message));
    }
    Ok(())
}

fn decode_token(
    map: &ShardMap,
    keyspace: &Keyspace,
    request: &v1::DeleteRangeRequest,
) -> Result<Option<DeleteToken>, Fault> {
    if request.resume_token.is_empty() {
        return Ok(None);
    }
    let invalid = |error: TokenError| Fault::invalid("resume_token", error.to_string());
    let token = DeleteToken::decode(&request.resume_token).map_err(invalid)?;
    check_map_is_current(map, token.keyspace)?;
    token.check(request, keyspace.id).map_err(invalid)?;
    keyspace.check_version(token.version)?;
    Ok(Some(token))
}

impl Asked {
    /// Returns a single step's token, which has one arc and a fixed version. `None` for an atomic
    /// request.
    pub fn open_arc(&self, request: &v1::DeleteRangeRequest) -> Result<Option<DeleteToken>, Fault> {
        match &self.token {
            _ if request.atomic => Ok(None),
            Some(token) if token.open_arcs.len() == 1 && token.rest.is_none() => {
                Ok(Some(token.clone()))
            }
            Some(_) => {
                let message = "a step covers one arc, but this token covers several";
                Err(Fault::invalid("resume_token", message))
            }
            None => {
                let message = "a step needs a resume token: call DeleteRange to get one";
                Err(Fault::invalid("resume_token", message))
            }
        }
    }

    /// Returns the request's token, or an initial one. `arc_of_shard` resolves `only_shard`. The
    /// token of an atomic request has no meaning.
    pub fn begun(
        self,
        keyspace: &Keyspace,
        request: &v1::DeleteRangeRequest,
        arc_of_shard: impl FnOnce(v1::Route) -> Result<Arc, Fault>,
    ) -> Result<DeleteToken, Fault> {
        if let Some(token) = self.token {
            return Ok(token);
        }
        let route = request.only_shard.filter(|route| route.shard != 0 && !request.atomic);
        let arc = match (self.position, route) {
            (Some(position), _) => Some(arc_of(position)),
            (None, Some(route)) => Some(arc_of_shard(route)?),
            (None, None) => None,
        };
        Ok(match arc {
            Some(arc) => DeleteToken::of_arc(request, keyspace.id, arc),
            None => DeleteToken::begin(request, keyspace.id),
        })
    }
}
