//! Implements `cert rotate`. Each step leaves files that work together, and the last write of a
//! command marks it as complete, so an interrupted command can be repeated.

use super::authority::{Validity, hosts_of};
use super::directory::{CA, Directory, NODE, OLD_CA, TRUST};
use super::issue::copy_to_nodes;
use super::report::Report;
use super::show::common_name;
use crate::failure::Failure;

/// Creates a new CA, and credentials for the nodes that trust both CAs.
pub(super) fn start(dir: &Directory, validity: Validity) -> Result<Report, Failure> {
    let (mut authority, node) = (dir.authority()?, dir.node()?);
    let finish = dir.command("rotate --finish");
    let mut report = Report::default();
    if !authority.is_rotating() {
        report.notes.extend(authority.predecessor().map(|subject| {
            let name = common_name(subject);
            format!("clients that trust only {name} need the new {TRUST} before nodes get {NODE}")
        }));
        report.write(&dir.file(OLD_CA), &authority.ca_file())?;
        authority = authority.successor()?;
        report.write(&dir.file(TRUST), &authority.trust_file())?;
        report.write(&dir.file(CA), &authority.ca_file())?;
    } else if authority.issued(node.first()) {
        return Err(Failure::failed("the last rotation is not finished")
            .next(format!("when coracle usage shows no certificate of the old CA: {finish}")));
    } else {
        report.notes.push("completed an interrupted rotation".to_owned());
    }
    let days = report.days(validity, Some(node.first()));
    report.renew(&dir.file(NODE), &authority.new_node(&hosts_of(node.first()), days)?)?;
    report.next = vec![
        copy_to_nodes(dir),
        format!("renew each client: {}", dir.command("client NAME")),
        format!("give {} to clients that use tokens", dir.file(TRUST).display()),
        format!("when coracle usage shows no certificate of the old CA: {finish}"),
    ];
    Ok(report)
}

/// Ends trust in the old CA, and deletes its key.
pub(super) fn finish(dir: &Directory) -> Result<Report, Failure> {
    let mut authority = dir.authority()?;
    let rotate = dir.command("rotate");
    if !authority.is_rotating() {
        return Err(Failure::failed("no rotation is in progress: only one CA is trusted")
            .next(format!("to start one: {rotate}")));
    }
    let (node, path) = (dir.node()?, dir.file(NODE));
    if !authority.issued(node.first()) || node.key.is_none() {
        let what = format!("{} has no certificate of the new CA with its key", path.display());
        let mend = if node.key.is_none() { dir.command("node") } else { rotate };
        return Err(Failure::failed(what).next(format!("{mend}, then copy it to every node")));
    }
    authority.finish_rotation();
    let mut report = Report::default();
    report.write(&path, &authority.node_file(node.certificates[0].clone(), node.key))?;
    report.write(&dir.file(TRUST), &authority.trust_file())?;
    report.delete(&dir.file(OLD_CA))?;
    report.write(&dir.file(CA), &authority.ca_file())?;
    report.next = vec![
        copy_to_nodes(dir),
        format!(
            "clients trust the old CA until they get the new {}, or: {}",
            dir.file(TRUST).display(),
            dir.command("client NAME")
        ),
    ];
    Ok(report)
}
