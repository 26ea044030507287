//! Implements `coracle access grant`, `revoke`, `ls` and `explain`.

use coracle_cli_base::args::{Explain, Format, Global, GrantScope};
use coracle_cli_base::encoding::{Text, escape, hex};
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Column, Output};
use coracle_cli_base::quote::{printable, shell_word};
use coracle_client::admin::access::{ALL_KEYSPACES, AuditRule, Grant, Mode, RevokedKey, Role};
use serde::Serialize;

use super::connection::{self, Connection, keyspace_phrase};

#[derive(Serialize)]
struct GrantView {
    principal: String,
    role: &'static str,
    keyspace: String,
    prefix: Text,
    #[serde(skip)]
    prefix_text: String,
}

#[derive(Serialize)]
struct PolicyView {
    revision: u64,
    mode: &'static str,
    items: Vec<GrantView>,
    audited: Vec<AuditRule>,
    revoked: Vec<RevokedKey>,
}

#[derive(Serialize)]
struct ExplanationView {
    granted: bool,
    grant: Option<GrantView>,
    mode: &'static str,
    /// The command that adds the missing grant.
    next: Option<String>,
    warnings: Vec<String>,
}

const COLUMNS: &[Column<GrantView>] = &[
    Column::text("PRINCIPAL", |grant| grant.principal.clone()),
    Column::text("ROLE", |grant| grant.role.to_owned()),
    Column::text("KEYSPACE", |grant| grant.keyspace.clone()),
    Column::text("PREFIX", |grant| grant.prefix_text.clone()),
];

pub(super) async fn grant(
    scope: &GrantScope,
    principal: &str,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let (grants, what) = grants(scope, principal)?;
    let result = Connection::open(global).await?.access.grant(&grants).await;
    connection::changed(format!("grant {what} to {principal}"), result)?.print(
        &format!("granted {what} to {principal}"),
        &format!("{principal} has {what}"),
        output,
    )
}

pub(super) async fn revoke(
    scope: &GrantScope,
    principal: &str,
    exact: bool,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let (grants, what) = grants(scope, principal)?;
    let access = Connection::open(global).await?.access;
    let result =
        if exact { access.revoke_exactly(&grants).await } else { access.revoke(&grants).await };
    connection::changed(format!("revoke {what} from {principal}"), result)?.print(
        &format!("revoked {what} from {principal}"),
        &format!("{principal} has no grant of {what}; see coracle access ls"),
        output,
    )
}

/// Returns one grant per role, and a phrase for them such as `read,write on keyspace shop`.
fn grants(scope: &GrantScope, principal: &str) -> Result<(Vec<Grant>, String), Failure> {
    let prefix = connection::decode(scope.encoding, "--prefix", scope.prefix.as_deref())?;
    let roles = Role::ALL.iter().copied().filter(|role| scope.roles.contains(role));
    let names: Vec<&str> = roles.clone().map(Role::as_str).collect();
    let grant = |role| Grant::new(principal, role, &scope.keyspace).with_prefix(prefix.clone());
    let phrase = format!("{} on {}", names.join(","), keys_phrase(&scope.keyspace, &prefix));
    Ok((roles.map(grant).collect(), phrase))
}

fn keys_phrase(keyspace: &str, prefix: &[u8]) -> String {
    match prefix {
        [] => keyspace_phrase(keyspace),
        _ => format!("prefix \"{}\" of {}", printable(&escape(prefix)), keyspace_phrase(keyspace)),
    }
}

pub(super) async fn list(global: &Global, output: &Output) -> Result<(), Failure> {
    let mut policy = Connection::open(global).await?.policy().await?;
    policy.grants.sort_by(|a, b| {
        (&a.principal, &a.keyspace, &a.prefix).cmp(&(&b.principal, &b.keyspace, &b.prefix))
    });
    let view = PolicyView {
        revision: policy.revision,
        mode: policy.mode.as_str(),
        items: policy.grants.iter().map(view).collect(),
        audited: policy.audit_rules,
        revoked: policy.revoked,
    };
    if output.format() == Format::Json {
        return output.item("GrantList", &view, String::new);
    }
    output.list("GrantList", COLUMNS, &view.items)?;
    output.flush()?;
    view.audited.iter().for_each(|rule| output.note(&audit_text(rule)));
    for RevokedKey { key_hash, names, .. } in &view.revoked {
        output.note(&format!("revoked: {} (key {key_hash})", printable(names)));
    }
    mode_notice(policy.mode).iter().for_each(|notice| output.note(notice));
    Ok(())
}

fn view(grant: &Grant) -> GrantView {
    GrantView {
        principal: grant.principal.clone(),
        role: grant.role.as_str(),
        keyspace: grant.keyspace.clone(),
        prefix: Text::of(&grant.prefix),
        prefix_text: escape(&grant.prefix),
    }
}

fn audit_text(rule: &AuditRule) -> String {
    let what = match (rule.reads, rule.writes) {
        (true, true) => "reads and writes",
        (true, false) => "reads",
        (false, true) => "writes",
        (false, false) => "neither reads nor writes",
    };
    format!("the audit log records {what} in {}", keyspace_phrase(&rule.keyspace))
}

fn mode_notice(mode: Mode) -> Option<String> {
    matches!(mode, Mode::Open | Mode::Observe).then(|| {
        format!(
            "the mode is {mode}, so only changes of the policy need a grant. To enforce all: \
             coracle access mode enforced"
        )
    })
}

pub(super) async fn explain(
    explain: Explain,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let key = connection::decode(explain.encoding, "the key", explain.key.as_deref())?;
    let wanted = Grant::new(explain.principal, explain.role, explain.keyspace).with_prefix(key);
    let answer = Connection::open(global).await?.access.explain(&wanted).await;
    let answer = answer.map_err(|error| Failure::change("check the grants", &error))?;
    let explanation = ExplanationView {
        granted: answer.grant.is_some(),
        grant: answer.grant.as_ref().map(view),
        mode: answer.mode.as_str(),
        next: answer.grant.is_none().then(|| grant_command(&wanted)),
        warnings: answer.warnings.clone(),
    };
    output.item("Explanation", &explanation, || {
        explanation_text(&wanted, answer.grant.as_ref(), answer.mode)
    })?;
    output.flush()?;
    for warning in &answer.warnings {
        output.note(&format!("warning: {}", printable(warning)));
    }
    Ok(())
}

fn explanation_text(wanted: &Grant, found: Option<&Grant>, mode: Mode) -> String {
    let answer = match found {
        Some(grant) => format!(
            "yes: {} has {} on {}",
            printable(&grant.principal),
            grant.role,
            keys_phrase(&grant.keyspace, &grant.prefix)
        ),
        None => format!("no: there is no such grant. To add it: {}", grant_command(wanted)),
    };
    match mode_notice(mode) {
        Some(notice) => format!("{answer}\n{notice}"),
        None => answer,
    }
}

/// Formats the command that adds a grant.
fn grant_command(grant: &Grant) -> String {
    let (keyspace, prefix) = match grant.role {
        Role::Monitor | Role::Operate => (ALL_KEYSPACES, &[][..]),
        _ => (grant.keyspace.as_str(), &grant.prefix[..]),
    };
    let prefix = match std::str::from_utf8(prefix).ok().filter(|text| printable(text) == *text) {
        Some("") => String::new(),
        // As a word of its own, the parser would take it for a flag.
        Some(text) if text.starts_with('-') => format!(" --prefix={}", shell_word(text)),
        Some(text) => format!(" --prefix {}", shell_word(text)),
        None => format!(" --prefix {} --encoding hex", hex(prefix)),
    };
    let (keyspace, principal) = (shell_word(keyspace), shell_word(&grant.principal));
    format!("coracle access grant {} {keyspace}{prefix} --to {principal}", grant.role)
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_cli_base::args::Encoding;

    #[test]
    fn suggested_commands_can_be_pasted() {
        let command = |role, prefix: &'static [u8]| {
            let command = grant_command(&Grant::new("cert:*", role, "shop").with_prefix(prefix));
            let rest = command.strip_prefix("coracle access grant ").unwrap();
            rest.strip_suffix(" --to 'cert:*'").unwrap().to_owned()
        };
        assert_eq!(command(Role::Write, b""), "write shop");
        assert_eq!(command(Role::Read, b"a b"), "read shop --prefix 'a b'");
        assert_eq!(command(Role::Read, b"-a"), "read shop --prefix=-a");
        assert_eq!(command(Role::Read, b"\x1b"), "read shop --prefix 1b --encoding hex");
        assert_eq!(command(Role::Read, b"\xff"), "read shop --prefix ff --encoding hex");
        assert_eq!(command(Role::Monitor, b"a"), "monitor '*'");
    }

    #[test]
    fn an_explanation_names_the_grant_and_a_mode_that_ignores_it() {
        let wanted = Grant::new("cert:a", Role::Read, "shop").with_prefix("order/1");
        let found = Grant::new("cert:\x1b", Role::Scan, "shop").with_prefix("order/");
        assert_eq!(
            explanation_text(&wanted, Some(&found), Mode::Enforced),
            r#"yes: cert:\u{1b} has scan on prefix "order/" of keyspace shop"#
        );
        let no = explanation_text(&wanted, None, Mode::Observe);
        assert!(no.starts_with("no: ") && no.contains("--to cert:a\nthe mode is observe"), "{no}");
    }

    #[test]
    fn each_role_becomes_one_grant() {
        let scope = GrantScope {
            roles: vec![Role::Write, Role::Read, Role::Write],
            keyspace: "shop".to_owned(),
            prefix: Some("61".to_owned()),
            encoding: Some(Encoding::Hex),
        };
        let (grants, phrase) = grants(&scope, "anyone").unwrap();
        let grant = |role| Grant::new("anyone", role, "shop").with_prefix("a");
        assert_eq!(grants, [grant(Role::Read), grant(Role::Write)]);
        assert_eq!(phrase, "read,write on prefix \"a\" of keyspace shop");
    }
}
