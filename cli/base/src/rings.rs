//! Chooses the ring that a command means, and keeps a ring's records off machines outside its
//! regions.

use coracle_client::Client;
use coracle_client::admin::{RegionReplicas, RingInfo};
use coracle_proto::{rings, v1};

use crate::args::Global;
use crate::failure::{Exit, Failure};
use crate::output::Output;
use crate::quote::{printable, shell_word};

/// The region in which a command runs, and whether the user lets it handle records of any ring.
#[derive(Clone, Debug, Default)]
pub struct Abroad {
    /// Whether the user has passed `--accept-abroad`.
    pub is_accepted: bool,
    region: Option<String>,
}

impl Abroad {
    /// Takes the region from `--region`, or else from `CORACLE_REGION`.
    pub fn new(is_accepted: bool, global: &Global) -> Abroad {
        Abroad { is_accepted, region: global.region.clone().or_else(crate::world::region) }
    }

    /// Refuses to pass a ring's records through this command unless it runs in one of `regions`.
    /// Only warns if the user has accepted that.
    pub fn check_command(
        &self,
        ring: &str,
        regions: &[String],
        output: &Output,
    ) -> Result<(), Failure> {
        let place = match &self.region {
            Some(region) if regions.contains(region) => return Ok(()),
            Some(region) => format!("runs in region {region}"),
            None => "does not know its region".to_owned(),
        };
        let what = printable(&format!(
            "the records of ring {ring} belong in {}, and this command {place}",
            regions.join(" or ")
        ));
        if self.is_accepted {
            output.note(&format!("warning: {what}"));
            return Ok(());
        }
        Err(Failure::new(Exit::Precondition, format!("{what}: nothing was done")).next(
            "run it on a machine there, with CORACLE_REGION set to that region; or pass \
             --accept-abroad to let the records reach this machine and its disk",
        ))
    }
}

/// Refuses to give a standby to a cluster with several rings, or to its backup.
pub fn check_standby(has_rings: bool) -> Result<(), Failure> {
    if !has_rings {
        return Ok(());
    }
    let what = "the primary has several rings, and such a cluster has no standby";
    Err(Failure::new(Exit::Precondition, what).next(
        "rely on a backup of each ring and coracle restore, or run one cluster for each part of \
         the world: see docs/regions.md",
    ))
}

/// Lists the rings, `default` first.
pub async fn list(client: &Client) -> Result<Vec<RingInfo>, Failure> {
    client.admin().rings().await.map_err(|error| Failure::call("read the shard map", &error))
}

/// Returns the named ring, or else the only one. `how` is the argument that names a ring.
pub fn choose<'a>(
    all: &'a [RingInfo],
    name: Option<&str>,
    how: &str,
) -> Result<&'a RingInfo, Failure> {
    let what = match (name, all) {
        (None, [only]) => return Ok(only),
        (None, _) => "the cluster has several rings".to_owned(),
        (Some(name), _) => match all.iter().find(|ring| ring.name == name) {
            Some(ring) => return Ok(ring),
            None => format!("there is no ring {name:?}"),
        },
    };
    let describe = |ring: &RingInfo| match regions(&ring.regions).join(", ") {
        regions if regions.is_empty() => ring.name.clone(),
        regions => format!("{} (in {regions})", ring.name),
    };
    let known: Vec<String> = all.iter().map(describe).collect();
    let next = format!("pass {how}, one of: {}", known.join(", "));
    Err(Failure::usage(format!("{what}: nothing was changed")).next(printable(&next)))
}

/// Returns the ring of a keyspace, if that exists.
pub fn of_keyspace<'a>(all: &'a [RingInfo], keyspace: &str) -> Option<&'a RingInfo> {
    all.iter().find(|ring| ring.keyspaces.iter().any(|name| name == keyspace))
}

/// Returns the names of a layout's regions.
pub fn regions(layout: &[RegionReplicas]) -> Vec<String> {
    layout.iter().map(|share| share.region.clone()).collect()
}

/// Returns the names of the rings if there are several, and otherwise none.
pub fn labels(map: &v1::ShardMap) -> Vec<String> {
    let ids = rings::ids(map).filter(|_| rings::has_several(map));
    ids.map(|id| rings::name(map, id).to_owned()).collect()
}

/// Formats a command that creates a ring in these regions.
pub fn create_command(name: &str, regions: &[String]) -> String {
    printable(&format!("coracle ring create {}{}", shell_word(name), layout_flags(regions)))
}

/// Formats the flags of a layout in these regions, after a space. Two regions cannot both vote, so
/// the second gets read replicas.
pub fn layout_flags(regions: &[String]) -> String {
    let flags = match regions {
        [home, other] => {
            format!("{} --read-replicas {}", shell_word(home), shell_word(&format!("{other}=1")))
        }
        _ => shell_word(&regions.join(",")),
    };
    printable(&format!(" --regions {flags}"))
}

#[cfg(test)]
mod tests {
    use coracle_client::NodeId;
    use coracle_client::testing::FakeCluster;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_of_several_rings_must_be_named() {
        let cluster = FakeCluster::shape().nodes(6).ring("us", [4, 5, 6].map(NodeId)).start();
        let all = list(&cluster.client().await).await.unwrap();
        assert_eq!(choose(&all, Some("us"), "--ring").unwrap().name, "us");
        assert_eq!(choose(&all[..1], None, "--ring").unwrap().name, "default");
        for name in [None, Some("su"), Some("")] {
            let next = choose(&all, name, "--ring").unwrap_err().next.unwrap();
            assert_eq!(next, "pass --ring, one of: default (in home), us (in us)");
        }
    }

    #[test]
    fn a_command_outside_the_regions_needs_consent() {
        let output = Output::new(&Global::default());
        let passes = |region: Option<&str>, is_accepted| {
            let abroad = Abroad { is_accepted, region: region.map(str::to_owned) };
            abroad.check_command("us", &["iad".to_owned(), "sfo".to_owned()], &output).is_ok()
        };
        assert!(passes(Some("sfo"), false) && passes(Some("fra"), true) && passes(None, true));
        assert!(!passes(Some("fra"), false) && !passes(None, false));
    }

    #[test]
    fn the_suggested_layout_is_possible() {
        let command = |regions: &str| {
            create_command("us", &regions.split(',').map(str::to_owned).collect::<Vec<_>>())
        };
        assert_eq!(command("a"), "coracle ring create us --regions a");
        assert!(command("a,b").contains("--regions a --read-replicas "));
        assert!(command("a,b,c").contains("a,b,c"));
    }
}
