//! Finds nodes that are down, starting or cut off, addresses that cannot be dialled, and broken or
//! slow links between nodes.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::v1::NodeStatusResponse;

use super::claim::ClaimAdvice;
use super::finding::{CLUSTER, Draft, Findings};
use super::problem::Problem;
use super::remedy;
use super::ring_view::RingView;
use super::text::{count, node_list, span};
use super::view::{CONTACT_MS, DOWN_MS, Presence, View, is_in_contact, share_address};

/// Time that a planned restart may take before it raises an alert.
const RESTART_MS: u64 = 5 * 60_000;
/// These delay entries, but never silence a link: pings do not wait for a disk.
const STORAGE_PROBLEMS: [Problem; 3] =
    [Problem::DiskSlow, Problem::DiskFull, Problem::ReplicaStalled];

/// Peers whose failed dials one finding quotes.
const DIAL_ERRORS_MAX: usize = 3;

/// Quotes why the dials that `selects` accepts have failed, once for each node dialled. The result
/// continues the evidence, and names a name server, a packet size or the address behind a name.
fn dial_errors(view: &View<'_>, selects: impl Fn(u64, u64) -> bool) -> String {
    let mut quotes = BTreeMap::new();
    for (from, status) in view.reports() {
        let failed = status.peers.iter().filter(|peer| !peer.dial_error.is_empty());
        for peer in
            failed.filter(|it| view.members.contains_key(&it.node) && selects(from, it.node))
        {
            let quote = || format!("; n{from} dials n{}: {}", peer.node, peer.dial_error);
            quotes.entry(peer.node).or_insert_with(quote);
        }
    }
    quotes.into_values().take(DIAL_ERRORS_MAX).collect()
}

/// Returns the only finding of an observer that belongs to no cluster or hears no majority. What
/// such a node believes about the others is worthless.
pub(super) fn blind_observer(view: &View<'_>) -> Option<Draft> {
    if let Some(draft) = not_initialized(view) {
        return Some(draft);
    }
    let node = view.snapshot.observer?;
    let hosts = view.fellows(node);
    let is_majority = |nodes: usize| nodes * 2 > hosts.len();
    let answered = hosts.iter().filter(|host| view.status(**host).is_some()).count();
    let is_silent = |host: &u64| match view.presence(*host) {
        Presence::Reported | Presence::Unresponsive => false,
        Presence::Down => true,
        Presence::Unknown => view.contact(*host).silent_ms() > CONTACT_MS,
    };
    let silent: Vec<u64> = hosts.iter().copied().filter(is_silent).collect();
    let heard = hosts.len() - silent.len();
    let evidence = if is_majority(heard) {
        // The node's own check has a shorter timeout.
        view.reported(node, Problem::Isolated).filter(|_| !is_majority(answered))?.detail.clone()
    } else {
        format!("reaches {heard} of {} nodes, and not {}", hosts.len(), node_list(&silent))
    };
    let evidence = evidence + &dial_errors(view, |from, _| from == node);
    Some(match view.reported(node, Problem::OldCopy) {
        Some(copy) => remedy::for_node(view, Problem::OldCopy, node, &copy.detail),
        None if is_majority(heard) => remedy::for_node(view, Problem::Isolated, node, &evidence),
        None => {
            let own = view.own_rings(node);
            let lacks_quorum = |ring: &&&RingView<'_>| !has_quorums(view, ring);
            let ring = own.iter().find(lacks_quorum).or(own.first())?;
            Draft::new(Problem::Isolated, node, &evidence).advice(format!(
                "start nodes that are down, or repair the network between n{node} and them. {}",
                recovery_advice(view, ring, is_silent)
            ))
        }
    })
}

/// Names the last resort for a lost quorum. It loses data, so it is never a finding's command.
fn recovery_advice(view: &View<'_>, ring: &RingView<'_>, is_lost: impl Fn(&u64) -> bool) -> String {
    let lost = ring.nodes.iter().filter(|node| view.members.contains_key(node) && is_lost(node));
    format!("Only if the data is lost: {}", recover_command(ring, lost.copied()))
}

/// Writes the command that shows what a recovery of a ring would do.
pub(super) fn recover_command(ring: &RingView<'_>, lost: impl Iterator<Item = u64>) -> String {
    let names: Vec<String> = lost.map(|node| format!("n{node}")).collect();
    format!("coracle recover{} --lost {} --dry-run", ring.flag(), names.join(","))
}

fn has_quorums(view: &View<'_>, ring: &RingView<'_>) -> bool {
    view.shards_of(ring).all(|shard| view.has_quorum(shard))
}

fn not_initialized(view: &View<'_>) -> Option<Draft> {
    let statuses = || view.snapshot.nodes.values();
    if view.snapshot.map.is_some() || statuses().any(|status| !status.cluster_id.is_empty()) {
        return None;
    }
    if let Some(claim) = statuses().find_map(|status| status.claim.as_ref()) {
        let ClaimAdvice { evidence, advice, command } = ClaimAdvice::of(claim);
        let draft = Draft::new(Problem::NotInitialized, CLUSTER, evidence);
        return Some(draft.advice(advice).command(command));
    }
    let peers = &statuses().max_by_key(|status| status.peers.len())?.peers;
    let others = count(peers.len(), "other node");
    let evidence = format!("the node belongs to no cluster, and has found {others} without one");
    let advice = "to join an existing cluster, check the node's seeds instead; for a new cluster, \
                  first start all its nodes";
    let draft = Draft::new(Problem::NotInitialized, CLUSTER, evidence);
    Some(draft.advice(advice).command("coracle init".to_owned()))
}

/// Adds the findings about absent nodes and the network.
pub(super) fn find(view: &View<'_>, findings: &mut Findings) {
    let stopped: Vec<&RingView<'_>> =
        view.rings.values().filter(|ring| !has_quorums(view, ring)).collect();
    let silent = view.silent_rings();
    for node in view.members.keys().copied() {
        match view.presence(node) {
            Presence::Down if silent.iter().any(|ring| ring.nodes.contains(&node)) => {
                let advice = format!("start n{node}, or repair the network to its region");
                findings.add(down(view, node).advice(advice).caused_by(Problem::RegionDown));
            }
            Presence::Down => {
                let stopped = stopped.iter().find(|ring| ring.nodes.contains(&node));
                findings.add(with_remedy(view, down(view, node), node, stopped.copied()));
            }
            Presence::Unresponsive => findings.add(unresponsive(view, node)),
            Presence::Reported | Presence::Unknown => {}
        }
    }
    for (node, status) in view.reports() {
        if let Some(draft) = stopping_or_starting(view, node, status) {
            findings.add(draft.shards(view.shards_on(node)));
        }
    }
    undialable(view, findings);
    isolated(view, findings);
    broken_links(view, findings);
}

/// Finds members that dial other nodes, but that none can dial.
fn undialable(view: &View<'_>, findings: &mut Findings) {
    let mut witnesses: BTreeMap<(u64, &str), Vec<u64>> = BTreeMap::new();
    for (node, status) in view.reports() {
        let calling = status.peers.iter().filter(|it| it.dials_in && it.silent_ms <= CONTACT_MS);
        let one_way: Vec<_> = calling.filter(|peer| !peer.connected).collect();
        // A node that can dial none of several others is more likely at fault itself.
        if one_way.len() == 1 || status.peers.iter().any(is_in_contact) {
            for peer in one_way {
                witnesses.entry((peer.node, peer.address.as_str())).or_default().push(node);
            }
        }
    }
    for ((node, address), others) in witnesses {
        if view.members.contains_key(&node) && !view.contact(node).is_connected {
            let others = node_list(&others);
            let why = dial_errors(view, |_, to| to == node);
            let evidence = format!("advertises {address}, which {others} cannot dial{why}");
            findings.add(remedy::for_node(view, Problem::AddressUnreachable, node, &evidence));
        }
    }
}

/// Returns the new member that runs at the peer address of `node`, and so replaces it.
fn successor(view: &View<'_>, node: u64) -> Option<u64> {
    let old = view.members.get(&node)?;
    let mut later = view.members.range(node..);
    let is_new = |id: u64| view.status(id).is_some_and(|status| status.start_count == 1);
    later.find(|(_, new)| share_address(old, new) && is_new(new.id)).map(|(id, _)| *id)
}

fn down(view: &View<'_>, node: u64) -> Draft {
    let contact = view.contact(node);
    let silent_ms = contact.silent_ms();
    let evidence = match contact.heard_ms.map(span) {
        Some(silence) if contact.announced_stop => format!("was stopped {silence} ago"),
        Some(silence) => format!("does not answer, and was last heard {silence} ago"),
        None => "does not answer, and no running node has heard it".to_owned(),
    };
    let replaced =
        successor(view, node).map(|new| format!("; the new node n{new} has its address"));
    let why = replaced
        .unwrap_or_else(|| dial_errors(view, |_, to| to == node && !contact.announced_stop));
    Draft::new(Problem::NodeDown, node, evidence + &why)
        .shards(view.shards_on(node))
        .quiet_if(silent_ms < if contact.announced_stop { RESTART_MS } else { DOWN_MS })
}

/// Adds the remedy for a node that is down. `stopped` is a ring of the node that lacks a quorum.
fn with_remedy(view: &View<'_>, draft: Draft, node: u64, stopped: Option<&RingView<'_>>) -> Draft {
    let (silent_ms, successor) = (view.contact(node).silent_ms(), successor(view, node));
    let start = format!("start n{node} with its data directory, or repair its network");
    if let Some(ring) = stopped {
        let recovery = recovery_advice(view, ring, |node| view.is_down(*node));
        draft.advice(format!(
            "{start}: it may hold the only copy of acknowledged writes. {recovery}"
        ))
    } else if view.shards_on(node).is_empty() && (silent_ms >= RESTART_MS || successor.is_some()) {
        let advice = format!("it holds no replicas; to keep the node, {start} instead");
        draft.advice(advice).command(format!("coracle node gone n{node}"))
    } else if successor.is_some() {
        draft.advice("wait while the controller replaces its replicas. See coracle operation ls")
    } else {
        draft.advice(format!(
            "{start}. Only if it is permanently lost: start another node with --join, then run \
             coracle node gone n{node}"
        ))
    }
}

/// Evidence of a node that only its peers can reach.
pub(super) const REFUSES_CLIENTS: &str =
    "is connected to its peers, but does not answer new clients";

/// Returns the advice for a node that only its peers can reach. A node that is short of file
/// handles cannot report that itself, because it refuses the client's connection too.
pub(super) fn refusing_clients_advice(node: u64) -> String {
    format!(
        "wait if n{node} is starting; if its log says that it rejects client connections, raise \
         ulimit -Hn or limits.connections and restart it; otherwise check the name server, \
         firewall and MTU between this machine and n{node}"
    )
}

fn unresponsive(view: &View<'_>, node: u64) -> Draft {
    let (evidence, advice) = match view.snapshot.observer {
        None => (REFUSES_CLIENTS.to_owned(), refusing_clients_advice(node)),
        Some(observer) => (
            format!("was heard just now, but does not answer n{observer}"),
            format!("wait if n{node} is starting; otherwise check its load and its network"),
        ),
    };
    // A broken link or a planned stop raises its own alert in time. A congested or one-way link,
    // over which the observer still hears the node, can last for ever and raises none.
    let observer = view.snapshot.observer.and_then(|observer| view.status(observer));
    let mut peers = observer.iter().flat_map(|status| &status.peers);
    let is_heard = peers.any(|peer| peer.node == node && peer.silent_ms <= CONTACT_MS);
    let excuses = !is_heard || view.contact(node).announced_stop;
    Draft::new(Problem::NodeDown, node, evidence).advice(advice).quiet_excusing_if(excuses)
}

/// Reports a node in the middle of a restart, so that no other is restarted meanwhile.
fn stopping_or_starting(view: &View<'_>, node: u64, status: &NodeStatusResponse) -> Option<Draft> {
    if status.draining {
        let draft = Draft::new(Problem::NodeDown, node, "is stopping");
        return Some(draft.advice(format!("start n{node} again once it has ended")).quiet_if(true));
    }
    let lacks_map = view.snapshot.observer == Some(node) && view.snapshot.map.is_none();
    let is_starting = view.is_starting(node) || lacks_map && status.groups.is_empty();
    (is_starting && view.reported(node, Problem::OldCopy).is_none()).then(|| {
        Draft::new(Problem::ReplicaLagging, node, "is starting, and runs no replica yet")
            .advice(format!("wait while n{node} replays its log; its own log shows the progress"))
            .quiet_if(status.uptime_ms < RESTART_MS)
    })
}

/// Returns the pairs of reporting nodes of which one has no contact with the other, the lower id
/// first. Contact proves only that one of the two nodes can dial the other.
pub(super) fn cut_links(view: &View<'_>) -> BTreeSet<(u64, u64)> {
    let mut links = BTreeSet::new();
    for (node, status) in &view.snapshot.nodes {
        let cut = status.peers.iter().filter(|it| it.node != *node && !is_in_contact(it));
        let running = cut.filter(|peer| view.status(peer.node).is_some());
        links.extend(running.map(|peer| (peer.node.min(*node), peer.node.max(*node))));
    }
    links
}

/// Returns the reporting nodes that are cut off from most others, in either direction, each with
/// those others. With several rings, only a node's fellows count.
pub(super) fn cut_off(view: &View<'_>) -> BTreeMap<u64, Vec<u64>> {
    let reports: BTreeSet<u64> = view.reports().map(|(node, _)| node).collect();
    let mut broken: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for (one, other) in cut_links(view) {
        if reports.contains(&one) && reports.contains(&other) {
            broken.entry(one).or_default().push(other);
            broken.entry(other).or_default().push(one);
        }
    }
    broken.retain(|node, others| {
        if !view.has_rings() {
            return others.len() * 2 >= reports.len();
        }
        let fellows = view.fellows(*node);
        others.retain(|other| fellows.contains(other));
        others.len() * 2 >= fellows.intersection(&reports).count()
    });
    broken
}

fn isolated(view: &View<'_>, findings: &mut Findings) {
    let cut_off = cut_off(view);
    for (node, _) in view.reports() {
        let evidence = match (view.reported(node, Problem::Isolated), cut_off.get(&node)) {
            (Some(reported), _) => reported.detail.clone(),
            (None, Some(others)) => format!("is cut off from {}", node_list(others)),
            (None, None) => continue,
        };
        let evidence = evidence + &dial_errors(view, |from, _| from == node);
        let draft = remedy::for_node(view, Problem::Isolated, node, &evidence);
        let hosts = if view.has_rings() { view.fellows(node) } else { view.hosts().collect() };
        let down: Vec<u64> = hosts.iter().copied().filter(|node| view.is_down(*node)).collect();
        // If half the nodes or more are down, they are the cause of the others' isolation.
        findings.add(if down.len() * 2 >= hosts.len() { draft.suspect(down) } else { draft });
    }
}

/// Finds silent links between nodes that both reach a majority. Each link is listed once, under the
/// end that has more of them.
fn broken_links(view: &View<'_>, findings: &mut Findings) {
    // An observer at one end of the link has no status of the other, but a third node hears it.
    let runs = |node: u64| match view.presence(node) {
        Presence::Reported => true,
        Presence::Unresponsive => !view.contact(node).announced_stop,
        Presence::Down | Presence::Unknown => false,
    };
    let is_sound = |node: u64| {
        view.members.contains_key(&node)
            && runs(node)
            && !view.explains_silence(node)
            && !findings.has(Problem::Isolated, node)
    };
    let mut silent: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();
    for (node, status) in view.reports().filter(|(node, _)| is_sound(*node)) {
        let peers = status.peers.iter().filter(|peer| peer.silent_ms >= DOWN_MS);
        for peer in peers.filter(|peer| peer.node != node && is_sound(peer.node)) {
            silent.entry(node).or_default().insert(peer.node);
            silent.entry(peer.node).or_default().insert(node);
        }
    }
    let rank = |node: u64| (silent.get(&node).map_or(0, BTreeSet::len), node);
    for (node, others) in &silent {
        let others: Vec<u64> =
            others.iter().copied().filter(|it| rank(*it) < rank(*node)).collect();
        if !others.is_empty() {
            let why = dial_errors(view, |from, to| {
                from == *node && others.contains(&to) || to == *node && others.contains(&from)
            });
            let is_settling =
                view.is_restarting(*node) || others.iter().all(|it| view.is_restarting(*it));
            let others = node_list(&others);
            let evidence = format!("has no contact with {others}, although they run{why}");
            let advice = format!("repair the network between n{node} and {others}");
            let draft = Draft::new(Problem::NetworkSlow, *node, evidence).advice(advice);
            findings.add(draft.not_caused_by(&STORAGE_PROBLEMS).quiet_if(is_settling));
        }
    }
}

/// Finds links on which entries queue. Each is listed under the end that has more of them, or else
/// under its receiver. Either end can cause it, by a lack of processor time for example.
pub(super) fn slow_links(view: &View<'_>, findings: &mut Findings) {
    let runs = |node: u64| {
        view.members.contains_key(&node) && !view.is_down(node) && !view.is_restarting(node)
    };
    let mut links: Vec<(u64, u64, u64)> = Vec::new();
    for (from, status) in view.reports().filter(|(node, _)| runs(*node)) {
        let slow = status.vitals.iter().flat_map(|vitals| &vitals.slow_links);
        links
            .extend(slow.filter(|it| runs(it.node)).map(|it| (from, it.node, it.bytes_per_second)));
    }
    let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
    for node in links.iter().flat_map(|(from, to, _)| [*from, *to]) {
        *counts.entry(node).or_default() += 1;
    }
    // The slowest link of a node stands for all of them.
    links.sort_by_key(|(.., rate)| *rate);
    let mut listed = BTreeSet::new();
    for (from, to, rate) in links {
        let node = if counts[&from] > counts[&to] { from } else { to };
        let is_new = listed.insert((from.min(to), from.max(to)));
        if is_new && !findings.has(Problem::NetworkSlow, node) {
            let kbits = rate / 125;
            let evidence =
                format!("entries from n{from} to n{to} queue on a link of {kbits} kbit/s");
            let draft = remedy::for_node(view, Problem::NetworkSlow, node, &evidence);
            findings.add(draft.suspect([from, to]));
        }
    }
}
