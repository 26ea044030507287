//! Serves a scan's requests to one shard: a page, or a version to fix with its first page.

use coracle_proto::reason::Fault;
use coracle_proto::shard_map::{DEFAULT_KEYSPACE, RingId, SYSTEM_KEYSPACE, ShardMap};
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{formats, limits, v1};
use coracle_raft::types::Position;
use coracle_server_base::metrics::Stage;
use tokio::time::Instant;

use super::page::{self, FixSpec, Page, PageSpec};
use super::short;
use crate::call::context::Origin;
use crate::call::error::{ServeError, mismatched};
use crate::call::trace::TraceStep;
use crate::get::consistency::{Lookup, ReadConsistency, required_consistency};
use crate::route::feature::{Feature, Replica};
use crate::route::keyspaces::open_keyspace;
use crate::route::place::{Place, ServedBy};

/// The pages of single shards.
pub(crate) struct Pages;

impl Feature for Pages {
    /// The page, and for a [short] read the freshness that it needs.
    type Work = (PageSpec, Option<Lookup>);

    fn resolve(
        &self,
        map: &ShardMap,
        operation: &Operation,
        origin: Origin,
    ) -> Result<(Place, Self::Work), Fault> {
        let Operation::Scan(request) = operation else { return Err(mismatched()) };
        limits::check_scan(request)?;
        let keyspace = open_keyspace(map, &request.keyspace, origin)?;
        let spec = PageSpec::new(map, keyspace, request)?;
        let sole = || sole_shard(map, keyspace.ring).filter(|_| request.ignores_version);
        let route = request.only_shard.filter(|it| it.shard != 0);
        let place = match (spec.entity(keyspace), route.or_else(sole)) {
            (Some(entity), _) => Place::of_key(map, keyspace, &entity, route),
            (None, _) if keyspace.id == SYSTEM_KEYSPACE => Place::of_key(map, keyspace, b"", None),
            (None, Some(route)) => Place::of_shard(route, keyspace.id, Some(keyspace.ring)),
            (None, None) => {
                let message =
                    "a page covers one shard: specify the shard, or a range within one entity";
                return Err(Fault::invalid("only_shard", message));
            }
        };
        let mut freshness = None;
        // A closed keyspace may take imports, which write below the group clock.
        if request.ignores_version && spec.token().version == 0 && !keyspace.is_closed() {
            let (read, shard) = (request.read.as_ref(), (place.shard, place.epoch));
            match required_consistency(read, shard, Some(map))? {
                ReadConsistency::AtVersion(_) | ReadConsistency::UnchangedSince(_) => {}
                level => freshness = Some(Lookup::new(keyspace, Vec::new(), level)?),
            }
        }
        let served_by = match freshness.as_ref().map(|it| &it.consistency) {
            Some(ReadConsistency::Any) => ServedBy::AnyReplica,
            _ => ServedBy::FreshReplica,
        };
        Ok((Place { served_by, is_one_entity: false, ..place }, (spec, freshness)))
    }

    async fn serve(&self, mut at: Replica<'_>, work: Self::Work) -> Result<Answer, Fault> {
        let (spec, freshness) = work;
        let (began, Place { epoch, position, .. }) = (Instant::now(), at.place);
        at.check_keyspace()?;
        if let Some(freshness) = freshness
            && let Some(read) =
                short::read(&at, &spec, &freshness).await.map_err(|error| at.fault(error))?
        {
            let served = end_read(&mut at, Some((&spec, &read.page)), read.position, began)?;
            let served = v1::Served { staleness_ms: read.staleness_ms, ..served };
            return Ok(Answer::Scan(spec.response(read.page, served)));
        }
        let read = page::read_page(&at.group, &spec, None, epoch, position, at.ctx.deadline).await;
        let (page, read_at) = read.map_err(|error| at.fault(explain(Some(&spec), error)))?;
        let served = end_read(&mut at, Some((&spec, &page)), read_at, began)?;
        Ok(Answer::Scan(spec.response(page, served)))
    }
}

/// Returns the route to a ring's only shard. The replica checks that its arc is still the whole
/// ring, which a node of release 0.6.0 would not.
pub(super) fn sole_shard(map: &ShardMap, ring: RingId) -> Option<v1::Route> {
    match map.ring(ring).shards() {
        [shard] if map.active_version() >= formats::SHORT_SCANS => {
            Some(v1::Route { shard: shard.id.0, shard_epoch: 0 })
        }
        _ => None,
    }
}

/// The versions that single shards fix.
pub(crate) struct Fixes;

impl Feature for Fixes {
    type Work = FixSpec;

    fn resolve(
        &self,
        map: &ShardMap,
        operation: &Operation,
        origin: Origin,
    ) -> Result<(Place, Self::Work), Fault> {
        let Operation::FixVersion(request) = operation else { return Err(mismatched()) };
        let route = request.route.unwrap_or_default();
        if route.shard == 0 {
            return Err(Fault::invalid("route.shard", "fixing a version requires a shard id"));
        }
        let (keyspace, ring, page) = match request.page.as_deref() {
            Some(page) => {
                limits::check_scan(page)?;
                let keyspace = open_keyspace(map, &page.keyspace, origin)?;
                keyspace.check_version(request.version)?;
                (keyspace.id, Some(keyspace.ring), Some(PageSpec::new(map, keyspace, page)?))
            }
            // Never sent to the meta group.
            None => (DEFAULT_KEYSPACE, None, None),
        };
        let place = Place { served_by: ServedBy::Relay, ..Place::of_shard(route, keyspace, ring) };
        Ok((place, FixSpec { version: request.version, proposed: request.from, page }))
    }

    async fn serve(&self, mut at: Replica<'_>, spec: FixSpec) -> Result<Answer, Fault> {
        let began = Instant::now();
        at.check_keyspace()?;
        let fixed = page::fix_version(&at.group, &spec, at.place.epoch, at.ctx.deadline).await;
        let (fixed, page, read_at) =
            fixed.map_err(|error| at.fault(explain(spec.page.as_ref(), error)))?;
        let served = end_read(&mut at, spec.page.as_ref().zip(page.as_ref()), read_at, began)?;
        let page = spec.page.zip(page).map(|(spec, page)| Box::new(spec.response(page, served)));
        Ok(Answer::FixVersion(v1::FixVersionResponse { served: Some(served), page, ..fixed }))
    }
}

/// Counts a read, unless the replica has applied its keyspace's deletion meanwhile.
fn end_read(
    at: &mut Replica<'_>,
    page: Option<(&PageSpec, &Page)>,
    read_at: Position,
    began: Instant,
) -> Result<v1::Served, Fault> {
    at.check_keyspace()?;
    if let Some((spec, page)) = page {
        let (loads, keys) = (&at.router.parts.loads, PageSpec::load_keys(page));
        loads.count(at.place.shard, keys, 0);
        if let Some(position) = at.place.position {
            at.group.count_reads([position], keys);
        } else if spec.is_first() {
            // Each part of a split shard would read a first page too. They would share the others.
            loads.count_batched(at.place.shard, keys / limits::READS_PER_WRITE);
        }
        at.router.metrics().index_strays.inc_by(page.strays);
    }
    at.router.stages.observe(Stage::Read, began.elapsed());
    at.trace.add(TraceStep::Read, began.elapsed());
    Ok(at.router.served(&at.group, read_at, at.group.leads()))
}

/// Says why a scan in progress has lost its version.
fn explain(page: Option<&PageSpec>, error: ServeError) -> ServeError {
    match (error, page.filter(|page| !page.is_first())) {
        (ServeError::VersionGone { oldest }, Some(_)) => crate::holds::scans::gone(oldest).into(),
        (error, _) => error,
    }
}
