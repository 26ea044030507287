//! Implements `cert new`, `cert node` and `cert client`.

use std::path::{Path, PathBuf};

use coracle_proto::credentials::NODE_NAME;

use super::authority::{Authority, Validity, hosts_of};
use super::directory::{CA, Directory, NODE, TRUST, exists, is_reserved};
use super::names;
use super::pem::PemFile;
use super::report::Report;
use super::show::Kind;
use crate::failure::Failure;
use crate::quote::shell_word;

/// Creates a CA and the nodes' credentials. Writes `node.pem` last, so that a CA without it marks
/// an interrupted command, which this one completes.
pub(super) fn new(
    dir: &Directory,
    hosts: &[String],
    node_name: Option<&str>,
    days: Option<u32>,
) -> Result<Report, Failure> {
    let (ca_path, node_path) = (dir.file(CA), dir.file(NODE));
    let mut report = Report::default();
    let authority = if exists(&ca_path) {
        let authority = dir.authority()?;
        if exists(&node_path) || node_name.is_some_and(|name| name != authority.node_name()) {
            let (node, rotate) = (dir.command("node HOST…"), dir.command("rotate"));
            return Err(Failure::failed(format!("{} already exists", ca_path.display())).next(
                format!("for other hosts: {node}; for a new CA: {rotate}; or use another --dir"),
            ));
        }
        report.notes.push(format!("used the existing CA in {}", ca_path.display()));
        authority
    } else {
        if let Some(path) = [NODE, TRUST].map(|name| dir.file(name)).iter().find(|at| exists(at)) {
            let what = format!("{} already exists, and its {CA} is not here", path.display());
            return Err(Failure::failed(what)
                .next("for a separate cluster: coracle cert new HOST… --dir NEW_DIR"));
        }
        let authority = Authority::new(node_name.unwrap_or(NODE_NAME))?;
        report.write(&ca_path, &authority.ca_file())?;
        authority
    };
    report.write(&dir.file(TRUST), &authority.trust_file())?;
    report.write(&node_path, &authority.new_node(hosts, days)?)?;

    let setting = match authority.node_name() {
        NODE_NAME => String::new(),
        name => format!(" --set tls.node_name={name}"),
    };
    report.next = vec![
        format!("keep {} on this machine, and back it up", ca_path.display()),
        format!(
            "copy {} to every node, and there: coracle server --credentials {NODE}{setting} …",
            node_path.display()
        ),
        format!("for each application and person: {}", dir.command("client NAME")),
    ];
    Ok(report)
}

/// Replaces the nodes' credentials.
pub(super) fn node(
    dir: &Directory,
    mut hosts: Vec<String>,
    validity: Validity,
) -> Result<Report, Failure> {
    let (authority, path) = (dir.authority()?, dir.file(NODE));
    if hosts.is_empty() && exists(&path) {
        hosts = hosts_of(dir.node()?.first());
    }
    let mut report = Report::default();
    // With hosts, the command also replaces a damaged file.
    let days = report.days(validity, dir.node().ok().as_ref().map(PemFile::first));
    let previous = report.renew(&path, &authority.new_node(&hosts, days)?)?;
    report.next.push(copy_to_nodes(dir));
    report.next.extend(previous.as_deref().map(revoke));
    Ok(report)
}

/// Creates or renews a client's credentials.
pub(super) fn client(
    dir: &Directory,
    name: &str,
    out: Option<PathBuf>,
    validity: Validity,
) -> Result<Report, Failure> {
    let authority = dir.authority()?;
    names::check_client(name, authority.node_name())?;
    let command = dir.command(&format!("client {} --out FILE", shell_word(name)));
    let path = out.or_else(|| Some(dir.file(&format!("{}.pem", names::file_stem(name)?))));
    let path = path.ok_or_else(|| Failure::usage(format!("{name} gives no usable file name")));
    let path = path
        .and_then(|path| check_client_file(&path, name).map(|()| path))
        .map_err(|failure| failure.next(format!("choose another file: {command}")))?;

    let mut report = Report::default();
    let days = report.days(validity, PemFile::read(&path).ok().as_ref().map(PemFile::first));
    let previous = report.renew(&path, &authority.new_client(name, days)?)?;
    let file = shell_word(&path.to_string_lossy());
    report.next.push(format!("give it to the client: coracle --credentials {file} …"));
    report.next.push(match previous {
        Some(previous) => revoke(&previous),
        None => {
            let principal = shell_word(&format!("cert:{name}"));
            format!("coracle access grant read,write KEYSPACE --to {principal}")
        }
    });
    Ok(report)
}

/// Checks that the file is new, or holds the credentials of this client.
fn check_client_file(path: &Path, name: &str) -> Result<(), Failure> {
    if is_reserved(path) {
        return Err(Failure::usage(format!("the file name {} is reserved", path.display())));
    }
    let is_same_client =
        |file: PemFile| Kind::of(file.first()) == Kind::Client && file.first().names == [name];
    if exists(path) && !is_same_client(PemFile::read(path)?) {
        let what = format!("{} already exists, and is not for cert:{name}", path.display());
        return Err(Failure::failed(what));
    }
    Ok(())
}

/// Describes the step that follows each change of `node.pem`.
pub(super) fn copy_to_nodes(dir: &Directory) -> String {
    format!("copy {} to every node, in any order; they need no restart", dir.file(NODE).display())
}

fn revoke(previous: &Path) -> String {
    let previous = shell_word(&previous.to_string_lossy());
    format!("once the old file is out of use: coracle cert revoke {previous}")
}
