//! Tests the `cert` commands that need no cluster. Chains are checked by their names and
//! signatures, because this crate does not depend on rustls's verifiers.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use coracle_proto::credentials::{Bundle, CertificateInfo, NODE_NAME, provider};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::offline::{coracle, text};

/// DER of the extended key usages.
const SERVER_USAGE: &[u8] = &[6, 8, 0x2b, 6, 1, 5, 5, 7, 3, 1];
const CLIENT_USAGE: &[u8] = &[6, 8, 0x2b, 6, 1, 5, 5, 7, 3, 2];

/// The working directory of the commands.
struct Dir(TempDir);

impl Dir {
    fn empty() -> Dir {
        Dir(tempfile::tempdir().unwrap())
    }

    fn with_ca() -> Dir {
        let dir = Dir::empty();
        dir.run("new n1 10.0.0.1");
        dir
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn output(&self, arguments: &str) -> std::process::Output {
        let arguments: Vec<&str> = ["cert"].into_iter().chain(arguments.split(' ')).collect();
        coracle(self.0.path(), &arguments).current_dir(self.0.path()).output().unwrap()
    }

    #[track_caller]
    fn run(&self, arguments: &str) -> String {
        let output = self.output(arguments);
        assert!(output.status.success(), "{arguments}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    /// Expects a failure that changes no file, and whose next step contains `remedy`.
    #[track_caller]
    fn refuse(&self, arguments: &str, remedy: &str) {
        let before = self.files();
        let output = self.output(arguments);
        let error = text(&output.stderr);
        let has_remedy = error.split_once("next: ").is_some_and(|(_, next)| next.contains(remedy));
        assert!(!output.status.success() && has_remedy, "{arguments}: {error}");
        assert!(self.files() == before, "{arguments} changed a file");
    }

    /// Runs a command that fails when it comes to write `file`.
    #[track_caller]
    fn interrupt(&self, arguments: &str, file: &str) {
        let obstacle = self.path(&format!("{file}.part"));
        fs::create_dir(&obstacle).unwrap();
        assert!(!self.output(arguments).status.success(), "{arguments} does not write {file}");
        fs::remove_dir(&obstacle).unwrap();
    }

    fn files(&self) -> BTreeMap<String, Vec<u8>> {
        let names = fs::read_dir(self.0.path()).unwrap().map(|entry| entry.unwrap().file_name());
        let names = names.map(|name| name.into_string().unwrap());
        names.map(|name| (name.clone(), fs::read(self.path(&name)).unwrap_or_default())).collect()
    }

    fn bundle(&self, name: &str) -> Bundle {
        Bundle::parse(&fs::read(self.path(name)).unwrap()).unwrap()
    }

    fn holder(&self, name: &str) -> CertificateInfo {
        self.bundle(name).holder().unwrap()
    }

    fn mode(&self, name: &str) -> u32 {
        fs::metadata(self.path(name)).unwrap().permissions().mode() & 0o777
    }
}

/// Splits the first DER element into its content and what follows it.
fn split_der(der: &[u8]) -> (&[u8], &[u8]) {
    let (start, len) = match der[1] {
        0x81 => (3, usize::from(der[2])),
        0x82 => (4, usize::from(u16::from_be_bytes([der[2], der[3]]))),
        len => (2, usize::from(len)),
    };
    der[start..].split_at(len)
}

fn find(der: &[u8], part: &[u8]) -> Option<usize> {
    der.windows(part.len()).position(|window| window == part)
}

fn is_signed_by(certificate: &[u8], ca: &[u8]) -> bool {
    // The end of P-256's identifier, and the header of the public key.
    const BEFORE_KEY: &[u8] = &[0x3d, 3, 1, 7, 3, 0x42, 0];
    let key = &ca[find(ca, BEFORE_KEY).unwrap() + BEFORE_KEY.len()..][..65];
    let content = split_der(certificate).0;
    let rest = split_der(content).1;
    let signed = &content[..content.len() - rest.len()];
    let signature = &split_der(split_der(rest).1).0[1..];
    let algorithms = provider().signature_verification_algorithms.all;
    let ca = CertificateInfo::parse(ca).unwrap();
    ca.is_authority
        && CertificateInfo::parse(certificate).unwrap().issuer == ca.subject
        && algorithms.iter().any(|one| one.verify_signature(key, signed, signature).is_ok())
}

/// Returns whether the holder's chain leads to a CA that the verifier trusts.
fn accepts(verifier: &Bundle, holder: &Bundle) -> bool {
    let chain = &holder.identity.as_ref().unwrap().cert;
    (0..chain.len()).any(|last| {
        chain[..=last].windows(2).all(|pair| is_signed_by(&pair[0], &pair[1]))
            && verifier.authorities.iter().any(|ca| is_signed_by(&chain[last], ca))
    })
}

fn accept_each_other(a: &Bundle, b: &Bundle) -> bool {
    accepts(a, b) && accepts(b, a)
}

fn usages(bundle: &Bundle) -> [bool; 2] {
    let certificate = &bundle.identity.as_ref().unwrap().cert[0];
    [SERVER_USAGE, CLIENT_USAGE].map(|usage| find(certificate, usage).is_some())
}

/// Returns the length of the chain and the number of trusted CAs.
fn shape(bundle: &Bundle) -> (usize, usize) {
    (bundle.identity.as_ref().map_or(0, |identity| identity.cert.len()), bundle.authorities.len())
}

#[test]
fn new_writes_ca_node_and_trust() {
    let dir = Dir::empty();
    let printed = dir.run("new N1:7400,n2 n1 10.0.0.1:7400 [::1]:7400 *.db.example.org --dir a/b");
    assert!(printed.contains("coracle cert client NAME --dir a/b"), "{printed}");
    let (node, trust) = (dir.bundle("a/b/node.pem"), dir.bundle("a/b/trust.pem"));
    let holder = node.holder().unwrap();
    assert_eq!(holder.names, [NODE_NAME, "n1", "n2", "*.db.example.org"]);
    let addresses: Vec<String> = holder.addresses.iter().map(ToString::to_string).collect();
    assert_eq!(addresses, ["10.0.0.1", "::1"]);
    assert_eq!((holder.expires_at_ms, holder.is_authority), (None, false));
    assert_eq!((shape(&node), shape(&trust), usages(&node)), ((1, 1), (0, 1), [true, true]));
    assert!(accepts(&node, &node) && accepts(&trust, &node));
    assert!(!accepts(&Dir::with_ca().bundle("trust.pem"), &node));
    assert_eq!([dir.mode("a/b/ca.pem"), dir.mode("a/b/node.pem")], [0o600; 2]);
}

#[test]
fn client_has_its_name_and_validity_and_cannot_serve() {
    let dir = Dir::with_ca();
    assert!(dir.run("client checkout --days 2").contains("--to cert:checkout"));
    let (client, holder) = (dir.bundle("checkout.pem"), dir.holder("checkout.pem"));
    assert_eq!(holder.names, ["checkout"]);
    assert_eq!((usages(&client), dir.mode("checkout.pem")), ([false, true], 0o600));
    assert!(accept_each_other(&client, &dir.bundle("node.pem")));
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
    assert!(holder.starts_at_ms <= now_ms - 3_600_000);
    assert_eq!(holder.expires_at_ms, Some(holder.starts_at_ms + 49 * 3_600_000));

    let file = text(&dir.files()["checkout.pem"]);
    let first = Bundle::parse(&file.as_bytes()[..file.rfind("-----BEGIN CERT").unwrap()]).unwrap();
    assert_eq!(CertificateInfo::parse(&first.authorities[0]).unwrap(), holder);

    dir.run("client spiffe://example.org/shop/cart");
    dir.run("client spiffe://example.org/test/cart --out other.pem");
    assert_eq!(dir.holder("cart.pem").names, ["spiffe://example.org/shop/cart"]);
    assert_eq!(dir.holder("other.pem").names, ["spiffe://example.org/test/cart"]);
}

#[test]
fn renewal_keeps_the_validity_unless_it_names_one() {
    let dir = Dir::with_ca();
    let hours = |file: &str| {
        let holder = dir.holder(file);
        holder.expires_at_ms.map(|end_ms| (end_ms - holder.starts_at_ms) / 3_600_000)
    };
    for (command, file) in [("client app", "app.pem"), ("node", "node.pem")] {
        dir.run(&format!("{command} --days 2"));
        assert!(dir.run(command).contains("validity: 2 days, as before"));
        assert_eq!(hours(file), Some(49));
    }
    dir.run("rotate");
    assert_eq!(hours("node.pem"), Some(49));
    assert!(dir.run("client app --days never").contains("validity: no end (was 2 days)"));
    assert_eq!(hours("app.pem"), None);
}

#[test]
fn renewal_keeps_every_file_that_may_need_revoking() {
    let dir = Dir::with_ca();
    dir.run("client a.b");
    for (command, stem) in [("client a.b", "a.b"), ("node", "node")] {
        let (file, previous) = (format!("{stem}.pem"), format!("{stem}.previous.pem"));
        let first = dir.holder(&file);
        dir.interrupt(command, &file);
        assert!(dir.run(command).contains(&format!("coracle cert revoke {previous}")));
        let second = dir.holder(&file);
        assert_ne!(second.key_hash, first.key_hash);
        assert_eq!((&second.names, &second.addresses), (&first.names, &first.addresses));
        assert_eq!((dir.holder(&previous), dir.mode(&previous)), (first.clone(), 0o600));
        dir.run(command);
        assert_eq!(dir.holder(&previous), second);
        let older = format!("{stem}.previous.{}.pem", &first.key_hash.to_string()[..8]);
        assert_eq!(dir.holder(&older), first);
    }
    dir.run("node n7");
    assert_eq!(dir.holder("node.pem").names, [NODE_NAME, "n7"]);
}

#[test]
fn mistakes_change_nothing_and_name_the_remedy() {
    let dir = Dir::empty();
    for command in ["client a", "node", "rotate", "show", "node --dir missing"] {
        dir.refuse(command, "coracle cert new HOST…");
    }
    for host in ["0.0.0.0", "https://n1", "n1:port", "10.0.0.256", "*", "a..b", "größe"] {
        dir.refuse(&format!("new {host}"), "as clients dial them");
    }
    dir.refuse("new --node-name *.a.b", "omit --node-name");
    dir.run("new");
    dir.refuse("new", "coracle cert node HOST…");
    dir.refuse("rotate --finish", "coracle cert rotate");
    for name in ["NODE.Coracle.internal", "node.coracle.internal.", "*.a.b", "../a", "/a", ".."] {
        dir.refuse(&format!("client {name}"), "choose another name");
    }
    dir.run("client taken");
    fs::write(dir.path("notes"), "text").unwrap();
    let reserved = ["ca", "Node", "trust", "ca.previous", "a --out ./ca.pem", "x://y/node"];
    for rest in reserved.iter().chain(&["x://y/taken", "x://y/..", "a --out notes"]) {
        dir.refuse(&format!("client {rest}"), "--out FILE");
    }
    dir.refuse("show notes", "coracle cert show");
    fs::copy(dir.path("node.pem"), dir.path("ca.pem")).unwrap();
    dir.refuse("client a", "backup");
    fs::remove_file(dir.path("ca.pem")).unwrap();
    dir.refuse("new", "--dir NEW_DIR");
}

#[test]
fn node_name_outlasts_node_file_and_rotation() {
    let dir = Dir::empty();
    assert!(dir.run("new n1 --node-name db.example").contains("tls.node_name=db.example"));
    dir.run("rotate");
    assert_eq!(dir.holder("node.pem").names, ["db.example", "n1"]);
    fs::remove_file(dir.path("node.pem")).unwrap();
    dir.refuse("client DB.example", "choose another name");
    dir.refuse("rotate --finish", "coracle cert node HOST…");
}

#[test]
fn rotation_keeps_everyone_connected_until_it_is_finished() {
    let dir = Dir::with_ca();
    // Later rounds show that chains do not grow.
    for _ in 0..3 {
        dir.run("client app");
        let [old_node, old_client, old_trust] =
            ["node.pem", "app.pem", "trust.pem"].map(|name| dir.bundle(name));
        dir.run("rotate");
        dir.refuse("rotate", "coracle cert rotate --finish");
        dir.run("client app");
        let (node, client) = (dir.bundle("node.pem"), dir.bundle("app.pem"));
        assert_eq!([&node, &client, &dir.bundle("trust.pem")].map(shape), [(2, 2), (2, 2), (0, 2)]);
        for other in [&old_node, &old_client, &client] {
            assert!(accept_each_other(&node, other));
        }
        assert!(accept_each_other(&old_node, &client));

        assert!(dir.run("rotate --finish").contains("deleted ca.previous.pem"));
        let (finished, trust) = (dir.bundle("node.pem"), dir.bundle("trust.pem"));
        assert_eq!(finished.holder(), node.holder());
        assert_eq!([&finished, &trust].map(shape), [(2, 1), (0, 1)]);
        assert!(accept_each_other(&finished, &node) && accept_each_other(&finished, &client));
        assert!(accepts(&old_trust, &finished) && accepts(&trust, &finished));
        assert!(!accepts(&finished, &old_client) && !accepts(&finished, &old_node));
        assert!(!dir.path("ca.previous.pem").exists());
        dir.run("client late");
        assert_eq!(shape(&dir.bundle("late.pem")), (1, 1));
    }
}

/// With this client's file as its CAs, OpenSSL builds: node, the next cross-signed CA, the client's
/// cross-signed CA, the oldest root.
#[test]
fn client_renewed_during_a_rotation_has_room_for_the_next_ca() {
    // DER of the basic constraints of a CA, up to its path length.
    const BEFORE_LENGTH: &[u8] = &[0x30, 6, 1, 1, 0xff, 2, 1];
    let path_length = |ca: &[u8]| ca[find(ca, BEFORE_LENGTH).unwrap() + BEFORE_LENGTH.len()];
    let dir = Dir::with_ca();
    dir.run("rotate");
    dir.run("client app");
    let client = dir.bundle("app.pem");
    assert_eq!(path_length(&client.identity.as_ref().unwrap().cert[1]), 1);
    assert_eq!(path_length(&client.authorities[1]), 2);
}

#[test]
fn interrupted_commands_leave_usable_files_and_can_be_repeated() {
    for file in ["ca.pem", "trust.pem", "node.pem"] {
        let dir = Dir::empty();
        dir.interrupt("new n1", file);
        dir.run("new n1");
        for command in ["rotate", "rotate --finish"] {
            let before = dir.bundle("node.pem");
            dir.interrupt(command, file);
            assert!(accepts(&dir.bundle("trust.pem"), &dir.bundle("node.pem")), "{file}");
            if (command, file) == ("rotate", "node.pem") {
                dir.refuse("rotate --finish", "coracle cert rotate, then");
            }
            dir.run(command);
            let node = dir.bundle("node.pem");
            assert!(accept_each_other(&before, &node) && accepts(&dir.bundle("trust.pem"), &node));
            assert_eq!(node.holder().unwrap().issuer, dir.holder("ca.pem").subject);
        }
    }
}

#[test]
fn show_describes_files_without_their_keys() {
    let dir = Dir::with_ca();
    let written: Value = serde_json::from_str(&dir.run("client app --days 1 -o json")).unwrap();
    fs::write(dir.path("damaged.pem"), "text").unwrap();
    let shown: Value = serde_json::from_str(&dir.run("show -o json")).unwrap();
    let rows = shown["items"].as_array().unwrap();
    let column = |name: &str| rows.iter().map(|row| row[name].clone()).collect::<Value>();
    assert_eq!(column("file"), json!(["app.pem", "ca.pem", "node.pem", "trust.pem"]));
    assert_eq!(column("kind"), json!(["client", "ca", "node", "ca"]));
    assert_eq!(column("hasKey"), json!([true, true, true, false]));
    assert_eq!(column("hosts"), json!([[], [], ["n1", "10.0.0.1"], []]));
    assert_eq!(rows[0]["principals"], json!(["cert:app"]));
    assert_eq!(rows[0]["keyHash"], dir.holder("app.pem").key_hash.to_string());
    assert_eq!(rows[0], written["written"][0]);

    let table = dir.run("show ca.pem app.pem -o wide");
    assert!(table.contains("Coracle CA ") && table.contains("never"), "{table}");
    let printed = format!("{table}{shown}{written}");
    for name in ["ca.pem", "app.pem"] {
        let file = text(&dir.files()[name]);
        assert!(file.lines().filter(|line| line.len() > 16).all(|line| !printed.contains(line)));
    }
}
