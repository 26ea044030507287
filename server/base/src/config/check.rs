//! Validates settings against each other. A rule is skipped if one of its settings failed to parse.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use coracle_proto::units::{exact_bytes, exact_ms};

use super::key::percent_of;
use super::problem::{Code, Origin, Problem};
use super::source::{Layers, Setting};
use super::value::Value;

/// Minimum heartbeats per lease (the maximum election timeout). With fewer, one slow disk write
/// deposes a healthy leader.
const HEARTBEATS_PER_LEASE: u32 = 5;

/// Minimum heartbeats per election timeout. With fewer, a late heartbeat looks like a dead leader.
const HEARTBEATS_PER_ELECTION: u32 = 2;

/// Maximum share of memory for the budgets. The rest is for the log cache, messages in flight, and
/// the page cache that RocksDB relies on.
const MEMORY_PERCENT_MAX: u64 = 70;

/// Minimum log size in segments. With fewer, the oldest can rarely be deleted before the next is
/// needed.
const SEGMENTS_MIN: u64 = 4;

/// Seeds that an automatic init of as many or more nodes needs. Only the seeds must confirm that
/// they have no data, so with fewer, one or two lost disks could start a second cluster.
const BOOTSTRAP_SEEDS_MIN: u64 = 3;

const LISTENERS: [&str; 3] = ["listen.client", "listen.peer", "listen.http"];

/// Returns all conflicts between settings.
pub(super) fn check(layers: &Layers, memory_bytes: Option<u64>) -> Vec<Problem> {
    let mut problems = Vec::new();
    problems.extend(lease(layers));
    problems.extend(election(layers));
    problems.extend(election_spread(layers));
    problems.extend(voter_round_trip(layers));
    problems.extend(ports(layers));
    for name in LISTENERS {
        problems.extend(insecure(layers, name));
    }
    problems.extend(needs_credentials(layers, "tls.client_ca"));
    problems.extend(needs_credentials(layers, "tls.issuer_token"));
    problems.extend(advertise(layers, "listen.advertise_client", "listen.client"));
    problems.extend(advertise(layers, "listen.advertise_peer", "listen.peer"));
    problems.extend(memory(layers, memory_bytes));
    problems.extend(segments(layers));
    problems.extend(bootstrap(layers));
    problems
}

/// Returns the origin of the first explicitly set value: users should fix that before changing a
/// default.
fn origin_to_fix(setting: &[&Setting]) -> Origin {
    let set = setting.iter().find(|setting| setting.origin != Origin::Default);
    set.map_or(Origin::Default, |setting| setting.origin.clone())
}

fn problem(
    code: Code,
    message: String,
    settings: &[&Setting],
    allowed: &str,
    fix: String,
) -> Problem {
    Problem {
        code,
        message,
        origin: origin_to_fix(settings),
        excerpt: None,
        allowed: allowed.to_owned(),
        fix,
    }
}

fn duration<'a>(layers: &'a Layers, name: &str) -> Option<(&'a Setting, Duration)> {
    let setting = layers.valid(name)?;
    match setting.value {
        Value::Duration(value) => Some((setting, value)),
        _ => None,
    }
}

fn bytes<'a>(layers: &'a Layers, name: &str) -> Option<(&'a Setting, u64)> {
    let setting = layers.valid(name)?;
    match setting.value {
        Value::Bytes(bytes) => Some((setting, bytes)),
        _ => None,
    }
}

fn socket<'a>(layers: &'a Layers, name: &str) -> Option<(&'a Setting, SocketAddr)> {
    let setting = layers.valid(name)?;
    match setting.value {
        Value::Listen(address) => Some((setting, address)),
        _ => None,
    }
}

fn show_duration(value: Duration) -> String {
    exact_ms(value.as_millis() as u64)
}

fn lease(layers: &Layers) -> Option<Problem> {
    let (heartbeat_setting, heartbeat) = duration(layers, "raft.heartbeat_interval")?;
    let (max_setting, max) = duration(layers, "raft.election_timeout_max")?;
    let required = heartbeat * HEARTBEATS_PER_LEASE;
    (max < required).then(|| {
        problem(
            Code::RaftTiming,
            format!(
                "raft.election_timeout_max ({}) is less than {HEARTBEATS_PER_LEASE} times \
                 raft.heartbeat_interval ({})",
                show_duration(max),
                show_duration(heartbeat)
            ),
            &[max_setting, heartbeat_setting],
            "a leader's lease must outlast several heartbeats",
            format!(
                "raise raft.election_timeout_max to \"{}\", or lower raft.heartbeat_interval to \
                 \"{}\"",
                show_duration(required),
                show_duration(max / HEARTBEATS_PER_LEASE)
            ),
        )
    })
}

fn election(layers: &Layers) -> Option<Problem> {
    let (heartbeat_setting, heartbeat) = duration(layers, "raft.heartbeat_interval")?;
    let (min_setting, min) = duration(layers, "raft.election_timeout_min")?;
    let required = heartbeat * HEARTBEATS_PER_ELECTION;
    (min < required).then(|| {
        problem(
            Code::RaftTiming,
            format!(
                "raft.election_timeout_min ({}) is less than {HEARTBEATS_PER_ELECTION} times \
                 raft.heartbeat_interval ({})",
                show_duration(min),
                show_duration(heartbeat)
            ),
            &[min_setting, heartbeat_setting],
            "one late heartbeat must not start an election",
            format!(
                "raise raft.election_timeout_min to \"{}\", or lower raft.heartbeat_interval to \
                 \"{}\"",
                show_duration(required),
                show_duration(min / HEARTBEATS_PER_ELECTION)
            ),
        )
    })
}

fn election_spread(layers: &Layers) -> Option<Problem> {
    let (min_setting, min) = duration(layers, "raft.election_timeout_min")?;
    let (max_setting, max) = duration(layers, "raft.election_timeout_max")?;
    (min >= max).then(|| {
        problem(
            Code::RaftTiming,
            format!(
                "raft.election_timeout_min ({}) is not less than raft.election_timeout_max ({})",
                show_duration(min),
                show_duration(max)
            ),
            &[min_setting, max_setting],
            "candidates wait a random time between the two, so that one of them is first",
            format!("raise raft.election_timeout_max to \"{}\"", show_duration(min * 2)),
        )
    })
}

fn voter_round_trip(layers: &Layers) -> Option<Problem> {
    let (voters_setting, voters) = duration(layers, "raft.voter_round_trip")?;
    let (all_setting, all) = duration(layers, "raft.round_trip")?;
    (voters > all).then(|| {
        let (voters, all) = (show_duration(voters), show_duration(all));
        problem(
            Code::RaftTiming,
            format!("raft.voter_round_trip ({voters}) is more than raft.round_trip ({all})"),
            &[voters_setting, all_setting],
            "raft.round_trip is the longest round trip between any two nodes, voters included",
            format!(
                "raise raft.round_trip to \"{voters}\", or lower raft.voter_round_trip to \"{all}\""
            ),
        )
    })
}

fn ports(layers: &Layers) -> Vec<Problem> {
    let bound: Vec<(&str, &Setting, SocketAddr)> = LISTENERS
        .iter()
        .filter_map(|name| socket(layers, name).map(|(setting, address)| (*name, setting, address)))
        .filter(|(.., address)| address.port() != 0)
        .collect();
    let mut problems = Vec::new();
    for (at, (name, setting, address)) in bound.iter().enumerate() {
        for (other_name, other_setting, other) in &bound[at + 1..] {
            let (ip, other_ip) = (address.ip(), other.ip());
            let overlap = ip == other_ip || ip.is_unspecified() || other_ip.is_unspecified();
            if address.port() == other.port() && overlap {
                problems.push(problem(
                    Code::PortsClash,
                    format!("{name} ({address}) and {other_name} ({other}) take the same port"),
                    &[other_setting, setting],
                    "each listener has a port of its own",
                    format!("give {other_name} another port, or port 0 for any free one"),
                ));
            }
        }
    }
    problems
}

fn insecure(layers: &Layers, name: &str) -> Option<Problem> {
    let allowed = layers.valid("listen.insecure")?;
    let (setting, address) = socket(layers, name)?;
    let has_credentials = layers.valid("tls.credentials")?.value != Value::Unset;
    (!address.ip().is_loopback() && !has_credentials && allowed.value != Value::Bool(true)).then(
        || {
            problem(
            Code::Insecure,
            format!("{name} ({address}) is reachable from other machines, without encryption"),
            &[setting],
            "loopback addresses (127.0.0.1, [::1]) without tls.credentials or listen.insecure",
            "run `coracle cert new HOST…`, then start with --credentials node.pem; or start with \
             --insecure where the whole network is trusted"
                .to_owned(),
        )
        },
    )
}

fn needs_credentials(layers: &Layers, name: &'static str) -> Option<Problem> {
    let (setting, credentials) = (layers.valid(name)?, layers.valid("tls.credentials")?);
    (setting.value != Value::Unset && credentials.value == Value::Unset).then(|| {
        problem(
            Code::Credentials,
            format!("{name} is set, but without tls.credentials the node has no TLS"),
            &[setting],
            &format!("{name} together with tls.credentials"),
            "run `coracle cert new HOST…`, then start with --credentials node.pem".to_owned(),
        )
    })
}

/// Checks that the advertised address, by default the listener's, can be dialled.
fn advertise(layers: &Layers, name: &str, listener: &str) -> Option<Problem> {
    let advertised = layers.valid(name)?;
    let (listen_setting, address) = socket(layers, listener)?;
    let example = format!("\"n1.example.org:{}\"", address.port().max(1));
    let (message, origin) = match &advertised.value {
        Value::Address(explicit) if explicit.ip().is_some_and(|ip| ip.is_unspecified()) => (
            format!("{name} ({explicit}) is not an address that other machines can dial"),
            advertised,
        ),
        Value::Address(_) => return None,
        _ if address.ip().is_unspecified() => (
            format!("{listener} ({address}) listens on all interfaces, and {name} is not set"),
            listen_setting,
        ),
        _ => return None,
    };
    Some(problem(
        Code::Advertise,
        message,
        &[origin],
        "an address of this machine as the others see it",
        format!("set {name} to this machine's name or address, for example {example}"),
    ))
}

fn memory(layers: &Layers, memory_bytes: Option<u64>) -> Option<Problem> {
    let (budget_setting, budget) = bytes(layers, "storage.memory_budget")?;
    let (requests_setting, requests) = bytes(layers, "limits.request_bytes_in_flight")?;
    let memory = memory_bytes?;
    let limit = percent_of(memory, MEMORY_PERCENT_MAX);
    (budget.saturating_add(requests) > limit).then(|| {
        problem(
            Code::Memory,
            format!(
                "storage.memory_budget ({}) and limits.request_bytes_in_flight ({}) are more than \
                 {MEMORY_PERCENT_MAX} % of the {}MiB that this process may use",
                exact_bytes(budget),
                exact_bytes(requests),
                memory >> 20
            ),
            &[budget_setting, requests_setting],
            &format!("together at most {}MiB here", limit >> 20),
            match limit.checked_sub(requests).map(|available| available >> 20) {
                Some(available) if available >= 64 => {
                    format!(
                        "lower storage.memory_budget to \"{available}MiB\", or give it more memory"
                    )
                }
                _ => "lower both, or give the machine or container more memory".to_owned(),
            },
        )
    })
}

fn bootstrap(layers: &Layers) -> Option<Problem> {
    let (setting, join) =
        (layers.valid("cluster.bootstrap_expect")?, layers.valid("cluster.join")?);
    let (Value::Count(expected), Value::Addresses(seeds)) = (&setting.value, &join.value) else {
        return None;
    };
    let distinct = seeds.iter().collect::<BTreeSet<_>>().len();
    // A single node needs no seed.
    let required = if *expected > 1 { BOOTSTRAP_SEEDS_MIN.min(*expected) } else { 0 };
    let message = if *expected > 0 && distinct < seeds.len() {
        "cluster.bootstrap_expect is set, but cluster.join lists a seed twice".to_owned()
    } else if (distinct as u64) < required {
        format!(
            "cluster.bootstrap_expect ({expected}) needs {required} seeds, but cluster.join lists \
             {distinct}"
        )
    } else {
        return None;
    };
    Some(problem(
        Code::Bootstrap,
        message,
        &[setting],
        "a seed for each of three nodes, or of all if fewer, to rule out a second cluster",
        "list the first nodes' peer addresses in cluster.join, in the same order on every node; or \
         set cluster.bootstrap_expect to 0 and run `coracle init`"
            .to_owned(),
    ))
}

fn segments(layers: &Layers) -> Option<Problem> {
    let (segment_setting, segment) = bytes(layers, "storage.log_segment_bytes")?;
    let (target_setting, target) = bytes(layers, "storage.log_bytes_target")?;
    let required = segment * SEGMENTS_MIN;
    (target < required).then(|| {
        problem(
            Code::LogSizes,
            format!(
                "storage.log_bytes_target ({}) is less than {SEGMENTS_MIN} times \
                 storage.log_segment_bytes ({})",
                exact_bytes(target),
                exact_bytes(segment)
            ),
            &[target_setting, segment_setting],
            "space is freed by whole segments",
            format!("raise storage.log_bytes_target to \"{}\"", exact_bytes(required)),
        )
    })
}
