//! Checks the rules on names, connections and the identity of the cluster.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use coracle_proto::cluster;
use coracle_proto::reason::Reason;
use coracle_proto::v1::ClusterRole;
use futures_util::future::try_join_all;
use serde_json::json;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use super::case::{
    ANY_PORT, Case, Checked, Client, PATIENCE_MS, Stop, ensure, fault, get, put, until,
};
use super::relay::{Call, Relay};
use crate::testbed::driver::Driver;

/// A name that only the hosts file of a case has.
const NAME: &str = "node.coracle.test";

pub(super) async fn resolve_each_time(case: &Case) -> Checked {
    let [first, second] = new_hosts();
    let (before, port) = relay_at(case, first, 0).await?;
    let _after = relay_at(case, second, port).await?;
    let (_driver, client) = open_by_name(case, &[first], port, "").await?;
    client.ask(get(&case.key("a"))).await?;
    // A lookup that found the file empty would ask the machine's name server.
    let hosts = fs::OpenOptions::new().write(true).open(case.dir.path().join("hosts"))?;
    hosts.write_all_at(second.to_string().as_bytes(), 0)?;
    drop(before);
    client.ask(get(&case.key("a"))).await?;
    Ok(())
}

pub(super) async fn any_address(case: &Case) -> Checked {
    let [first, second] = new_hosts();
    let (_relay, port) = relay_at(case, second, 0).await?;
    // A listener whose backlog is full answers nothing, like a machine that is off.
    let (dead, socket) = (SocketAddr::from((first, port)), TcpSocket::new_v4()?);
    socket.bind(dead)?;
    let (_listener, mut backlog) = (socket.listen(0)?, Vec::new());
    while let Ok(waiting) = timeout(Duration::from_millis(200), TcpStream::connect(dead)).await {
        backlog.push(waiting?);
    }
    let (_driver, client) = open_by_name(case, &[first, second], port, "").await?;
    client.ask(get(&case.key("a"))).await?;
    Ok(())
}

pub(super) async fn no_web_proxy(case: &Case) -> Checked {
    // The proxy never answers. Go would bypass it for an address on loopback, but not for a name.
    let proxy = TcpListener::bind(ANY_PORT).await?;
    let url = format!("http://{}", proxy.local_addr()?);
    let [first, _] = new_hosts();
    let (_relay, port) = relay_at(case, first, 0).await?;
    let (_driver, client) = open_by_name(case, &[first], port, &url).await?;
    client.ask(get(&case.key("a"))).await?;
    Ok(())
}

pub(super) async fn seed_as_gateway(case: &Case) -> Checked {
    // A port that is bound but not listening refuses connections.
    let closed = TcpSocket::new_v4()?;
    closed.bind(ANY_PORT)?;
    let address_map = all_nodes_at(case, &closed.local_addr()?.to_string());
    let seed = &case.relay.address_map[&case.nodes[0].0];
    let client = case.open_with(json!({ "seeds": seed, "address_map": address_map })).await?;
    // Between them, the keys have every leader.
    for at in 0..8 {
        client.ask(put(&case.key(at), "")).await?;
    }
    Ok(())
}

pub(super) async fn silent_connection(case: &Case) -> Checked {
    case.shorten_timeouts();
    let client = case.open().await?;
    // The retries give the client a connection to every node, so that it must replace one.
    case.relay.refuse_next([Reason::NoQuorum; 6].map(fault));
    client.ask_within(PATIENCE_MS, get(&case.key("a"))).await?;
    case.relay.silence();
    // gRPC's own pings would take 15 s.
    client.ask_within(10_000, get(&case.key("a"))).await?;
    Ok(())
}

pub(super) async fn idle_wait(case: &Case) -> Checked {
    const CLIENTS: usize = 8;
    let clients = try_join_all((0..CLIENTS).map(|_| case.open())).await?;
    until(|| case.relay.map_watches() >= CLIENTS).await;
    sleep(Duration::from_secs(3)).await;
    let all = case.relay.map_watches() + CLIENTS;
    case.relay.disconnect();
    sleep(Duration::from_secs(2)).await;
    // By chance, this happens in one of 10^8 runs.
    ensure!(case.relay.map_watches() < all, "all idle clients have returned at once");
    let began = Instant::now();
    try_join_all(clients.iter().map(|client| client.ask(get(&case.key("a"))))).await?;
    until(|| case.relay.map_watches() >= all).await;
    ensure!(began.elapsed().as_secs() < 8, "a call does not end the wait");
    Ok(())
}

pub(super) async fn own_cluster(case: &Case) -> Checked {
    let (client, key, own) = (case.open().await?, case.key("a"), case.cluster_id.as_str());
    client.ask(get(&key)).await?;
    let is_named = case.relay.calls().iter().all(|call| call.header(cluster::HEADER) == own);
    ensure!(is_named, "a call does not name its cluster");
    for (id, continues, role, is_followed) in [
        ("stranger", "", ClusterRole::Primary, false),
        ("standby", own, ClusterRole::Standby, false),
        ("successor", own, ClusterRole::Primary, true),
        (own, "successor", ClusterRole::Primary, false),
    ] {
        let continues = continues.to_owned();
        case.relay.script(Call::pass);
        case.relay.become_cluster(id, move |map| {
            (map.continues, map.role) = (continues.clone(), role.into());
        });
        let timeout_ms = if is_followed { PATIENCE_MS } else { 2_500 };
        let result = client.ask_within(timeout_ms, get(&key)).await;
        ensure!(result.is_ok() == is_followed, "a call to the cluster {id} ends with {result:?}");
    }
    Ok(())
}

/// Returns two addresses on loopback that no other case uses, so that a port which is free on one
/// is free on both. They have the same length as text, and resolvers keep their order.
fn new_hosts() -> [Ipv4Addr; 2] {
    static NETWORKS: AtomicU8 = AtomicU8::new(1);
    let network = NETWORKS.fetch_add(1, Ordering::Relaxed);
    [1, 2].map(|host| Ipv4Addr::new(127, 1, network, host))
}

fn all_nodes_at(case: &Case, address: &str) -> BTreeMap<String, String> {
    case.nodes.iter().map(|(node, _)| (node.clone(), address.to_owned())).collect()
}

/// Starts another relay, and returns it with the port of its first node.
async fn relay_at(case: &Case, host: Ipv4Addr, port: u16) -> Checked<(Relay, u16)> {
    let relay = Relay::start(&case.nodes, (host, port).into()).await?;
    let first: SocketAddr = relay.address_map[&case.nodes[0].0].parse()?;
    Ok((relay, first.port()))
}

/// Starts a driver for which [`NAME`] has these addresses, and opens a client that reaches every
/// node by that name. An empty `proxy` is none.
async fn open_by_name(
    case: &Case,
    addresses: &[Ipv4Addr],
    port: u16,
    proxy: &str,
) -> Checked<(Driver, Client)> {
    let hosts = case.dir.path().join("hosts");
    let lines: Vec<String> = addresses.iter().map(|host| format!("{host} {NAME}\n")).collect();
    fs::write(&hosts, lines.concat())?;
    let wrapper = || {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "sh", "-c"]);
        command.arg(r#"mount --bind "$0" /etc/hosts && exec "$@""#).arg(&hosts);
        for name in ["HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy"] {
            command.env(name, proxy);
        }
        // Without the last, glibc may take only the first line of a name.
        command.envs([("NO_PROXY", ""), ("no_proxy", ""), ("RESOLV_MULTI", "on")]);
        command
    };
    if !wrapper().arg("true").output().await.is_ok_and(|output| output.status.success()) {
        return Err(Stop::Skipped("`unshare` cannot give a driver its own /etc/hosts".to_owned()));
    }
    let driver = Driver::start_under(case.mode, &case.relay.address_map, wrapper())?;
    let address_map = all_nodes_at(case, &format!("{NAME}:{port}"));
    let settings = json!({ "seeds": case.nodes[0].0, "address_map": address_map });
    let client = Client::open(&driver.pipe(), PATIENCE_MS, settings).await?;
    Ok((driver, client))
}
