//! Tests a console on a fake cluster through its socket.

use axum::http::{HeaderMap, header};
use coracle_client::testing::FakeCluster;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;

fn start(cluster: &FakeCluster) -> Console {
    let global = Global { endpoints: vec!["unused:1".to_owned()], ..Global::default() };
    let target = resolve(&global, &EnvVars::default()).unwrap();
    let client = cluster.client_builder().connect_lazy().unwrap();
    Console::start(Pinned::new(target, client), global, None, Some(0)).unwrap()
}

/// Sends a request such as `GET /`. HTTP/1.0 gets a body without chunks.
async fn open(console: &Console, request: &str, headers: &str) -> TcpStream {
    let address = console.address.trim_start_matches("http://").trim_end_matches('/');
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.write_all(format!("{request} HTTP/1.0\r\n{headers}\r\n\r\n").as_bytes()).await.unwrap();
    socket
}

/// Returns the status and the whole response.
async fn send(console: &Console, request: &str, headers: &str) -> (u16, String) {
    let mut text = String::new();
    open(console, request, headers).await.read_to_string(&mut text).await.unwrap();
    (text[9..12].parse().unwrap(), text)
}

fn bearing(token: &str) -> String {
    format!("Host: localhost:7700\r\nAuthorization: Bearer {token}")
}

/// Reads as the page does: again while the answer is pending.
async fn read(console: &Console, route: &str) -> (u16, Value) {
    let (request, headers) = (format!("GET /api/{route}"), bearing(console.guard.secret()));
    loop {
        let (status, text) = send(console, &request, &headers).await;
        if status != 202 {
            return (status, serde_json::from_str(text.split_once("\r\n\r\n").unwrap().1).unwrap());
        }
    }
}

#[tokio::test]
async fn only_the_own_page_with_the_secret_gets_answers_and_changes_nothing() {
    let test = async {
        let cluster = FakeCluster::start();
        let console = start(&cluster);
        let (secret, code) = (console.guard.secret(), console.guard.new_code());
        let right = bearing(secret);
        for (request, headers, expected) in [
            ("GET /", "Host: 127.0.0.1:7700".to_owned(), 200),
            ("GET /", "Host: localhost.example:7700".to_owned(), 421),
            ("GET /views.d.ts", right.clone(), 404),
            ("POST /api/retry", right.clone(), 200),
            ("POST /api/retry", format!("{right}\r\nOrigin: http://localhost:7700"), 200),
            ("POST /api/retry", format!("{right}\r\nOrigin: http://localhost:7701"), 421),
            ("GET /api/NodeList", right.replace("localhost", "other.example"), 421),
            ("GET /api/NodeList", "Host: [::1]".to_owned(), 401),
            ("GET /api/NodeList", bearing(&secret[..63]), 401),
            ("GET /api/NodeList", bearing(&code), 401),
            ("POST /api/launch", bearing(&"0".repeat(64)), 401),
            ("POST /api/launch", bearing(&code), 200),
            ("POST /api/launch", bearing(&code), 401),
            ("POST /api/demo/kill", right.clone(), 405),
        ] {
            let (status, text) = send(&console, request, &headers).await;
            assert_eq!(status, expected, "{request} with {headers}: {text}");
            assert!(text.contains("no-store") && text.contains("frame-ancestors 'none'"), "{text}");
            assert_eq!(text.contains(secret), request.ends_with("launch") && status == 200);
        }
    };
    LocalSet::new().run_until(test).await;
}

#[tokio::test(start_paused = true)]
async fn an_unused_launch_code_expires() {
    let (guard, mut headers) = (Guard::new(), HeaderMap::new());
    headers.insert(header::AUTHORIZATION, format!("Bearer {}", guard.new_code()).parse().unwrap());
    tokio::time::advance(std::time::Duration::from_secs(61)).await;
    assert!(!guard.redeem(&headers));
}

#[test]
#[cfg(target_endian = "little")]
fn only_the_own_user_may_redeem_the_launch_code() {
    let ends = [7700, 40_000].map(|port| SocketAddrV4::new(Ipv4Addr::LOCALHOST, port));
    let row = |ports: [&str; 2], state: &str, user: u32| {
        let [from, to] = ports;
        format!("  1: 0100007F:{from} 0100007F:{to} {state} 0:0 00:0 0 {user:5} 0 77 1\n")
    };
    for (own, theirs, expected) in [
        (1000, row(["9C40", "1E14"], "01", 1000), true),
        (1000, row(["9C40", "1E14"], "01", 1001), false),
        (1000, row(["9C40", "0050"], "01", 1000), false),
        (0, row(["9C40", "1E14"], "05", 0), false),
    ] {
        let sockets = row(["1E14", "9C40"], "01", own) + &theirs;
        assert_eq!(guard::has_one_user(&sockets, ends), expected, "{sockets}");
    }
    assert!(!guard::has_one_user("", ends));
}

#[test]
fn commands_name_every_endpoint_and_the_credentials() {
    let mut global = Global { endpoints: vec!["a:1,b:2".to_owned()], ..Global::default() };
    let mut target = resolve(&global, &EnvVars::default()).unwrap();
    (global.credentials, global.token_file) = (Some("me.pem".into()), Some("/dev/fd/63".into()));
    assert_eq!(
        json!(api::connection_flags(&target, &global)),
        json!([["--endpoints", "a:1,b:2"], ["--credentials", "me.pem"], ["--token-file", "FILE"]])
    );
    target.context = Some("prod".to_owned());
    let flags = api::connection_flags(&target, &Global::default());
    assert_eq!(json!(flags), json!([["--context", "prod"]]));
}

/// The fake, like version 0.1, has no diagnosis service.
#[tokio::test]
async fn routes_serve_the_documents_of_the_commands() {
    let test = async {
        let cluster = FakeCluster::start();
        let (console, client) = (start(&cluster), cluster.client().await);
        client.put(bytes::Bytes::from_static(b"\xff<"), "<b>").await.unwrap();
        let (_, entry) = read(&console, "Entry?key=ff3c").await;
        assert_eq!(entry["value"], json!({"utf8": "<b>"}), "{entry}");
        let (_, list) = read(&console, "EntryList?keyspace=default&prefix=ff").await;
        assert_eq!(list["items"][0]["key"], json!({"base64": "/zw="}), "{list}");
        client.create_index("by-tag", ["$.<b>"]).await.unwrap();
        let (_, list) = read(&console, "IndexList?keyspace=default").await;
        let index = &list["items"][0];
        assert_eq!((&index["fields"], &index["filled"]), (&json!(["$.<b>"]), &json!(true)));
        assert_eq!(read(&console, "IndexList?keyspace=a&b").await.0, 400);
        for route in
            ["Console", "NodeList", "ShardList", "LagList", "TopNodeList", "History?span=hour"]
        {
            let (status, document) = read(&console, route).await;
            assert_eq!(
                (status, document["kind"].as_str()),
                (200, route.split('?').next()),
                "{document}"
            );
        }
        for (route, expected) in [("Entry?key=00", 404), ("Entry?key=0", 400), ("Demo", 404)] {
            assert_eq!(read(&console, route).await.0, expected, "{route}");
        }
        let after = entry["version"].as_str().unwrap();
        client.put("later", "1").await.unwrap();
        let request = format!("GET /api/watch?after={after}");
        let mut socket = open(&console, &request, &bearing(console.guard.secret())).await;
        let mut seen = Vec::new();
        while !String::from_utf8_lossy(&seen).contains(r#""key":{"utf8":"later"}"#) {
            assert_ne!(socket.read_buf(&mut seen).await.unwrap(), 0, "the watch ended: {seen:?}");
        }
    };
    let test = tokio::time::timeout(std::time::Duration::from_secs(60), test);
    LocalSet::new().run_until(test).await.expect("the console answers");
}
