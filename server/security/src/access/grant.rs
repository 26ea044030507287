//! Decides whether grants cover what a request needs. Grants only allow; a single one must cover a
//! key, or a whole range.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_proto::entity::successor;
use coracle_proto::queue_keys::{NAME_MAX, check_name};
use coracle_proto::v1::{self, Role};

use super::principal;

/// The keyspace id that stands for all keyspaces. It is that of `system`, which no client may use.
pub const ALL_KEYSPACES: u32 = 0;
/// The keyspace name that stands for all keyspaces.
pub const ALL_KEYSPACES_NAME: &str = "*";

/// The keys that a request touches.
#[derive(Clone, Copy, Debug)]
pub enum Keys<'a> {
    /// One key.
    One(&'a [u8]),
    /// All keys with this prefix.
    Prefix(&'a [u8]),
    /// The keys from the first, up to but excluding the second.
    Range(&'a [u8], Option<&'a [u8]>),
}

/// What a request needs.
#[derive(Clone, Copy, Debug)]
pub struct Need<'a> {
    /// The role.
    pub role: Role,
    /// The keyspace's id, or [`ALL_KEYSPACES`].
    pub keyspace: u32,
    /// The keyspace's name, for messages.
    pub keyspace_name: &'a str,
    /// The keys.
    pub keys: Keys<'a>,
}

impl Need<'_> {
    /// Returns the need for a role on the whole cluster.
    pub fn cluster(role: Role) -> Need<'static> {
        let (keyspace, keyspace_name) = (ALL_KEYSPACES, ALL_KEYSPACES_NAME);
        Need { role, keyspace, keyspace_name, keys: Keys::Prefix(b"") }
    }

    /// Describes the lack of a grant, and the command that adds the narrowest one. Names no key, as
    /// the audit log gets the text. `is_shared` marks a keyspace of queues or subscriptions.
    pub(super) fn refusal(&self, caller: &str, is_shared: bool) -> String {
        let verb = match self.role {
            Role::Write => "write to",
            Role::Admin => "administer",
            role => role_name(role),
        };
        let object = match self.keyspace {
            ALL_KEYSPACES => "the cluster",
            _ => self.keyspace_name,
        };
        let (role, keyspace) = (role_name(self.role), principal::quoted(self.keyspace_name));
        let to = principal::quoted(caller);
        let (Keys::One(start) | Keys::Prefix(start) | Keys::Range(start, _)) = self.keys;
        let suffices = |prefix: &[u8]| Scope::new(self.role, prefix.to_vec().into()).covers(self);
        let owner = start.split(|byte| *byte == b'/').next().map(String::from_utf8_lossy);
        let owner = owner.filter(|name| is_shared && check_name("queue", name, NAME_MAX).is_ok());
        let (prefix, hint) = match owner.map(|name| format!("{name}/")) {
            Some(prefix) if suffices(prefix.as_bytes()) => (format!(" --prefix={prefix}"), ""),
            _ if start.get(..1).is_some_and(suffices) => (
                " --prefix PREFIX".to_owned(),
                " (PREFIX begins the caller's keys, or is its lock's name; omit it for all keys)",
            ),
            _ => (String::new(), ""),
        };
        format!(
            "{caller} may not {verb} {object}: coracle access grant {role} {keyspace}{prefix} --to \
             {to}{hint}"
        )
    }
}

/// Returns whether a grant of the role `has` gives the role `needs`.
pub(super) fn includes(has: Role, needs: Role) -> bool {
    match (has, needs) {
        // A role of a later version allows nothing here.
        (Role::Unspecified, _) => false,
        (Role::Admin, _) | (Role::Scan, Role::Read) | (Role::Operate, Role::Monitor) => true,
        _ => has == needs,
    }
}

/// Returns a role's name in commands.
pub(super) fn role_name(role: Role) -> &'static str {
    match role {
        Role::Unspecified => "unknown",
        Role::Read => "read",
        Role::Scan => "scan",
        Role::Write => "write",
        Role::Admin => "admin",
        Role::Monitor => "monitor",
        Role::Operate => "operate",
    }
}

/// Returns the id that a keyspace reference holds.
pub(super) fn id_of(keyspace: Option<&v1::KeyspaceRef>) -> u32 {
    keyspace.map_or(ALL_KEYSPACES, |keyspace| keyspace.id)
}

/// A grant without its principal and keyspace.
struct Scope {
    role: Role,
    prefix: Bytes,
    /// The first key after the prefix; `None` if there is none.
    end: Option<Vec<u8>>,
}

impl Scope {
    fn new(role: Role, prefix: Bytes) -> Scope {
        Scope { role, end: successor(&prefix), prefix }
    }

    fn of(grant: &v1::Grant) -> Scope {
        Scope::new(grant.role(), grant.prefix.clone())
    }

    fn covers(&self, need: &Need<'_>) -> bool {
        includes(self.role, need.role)
            && match need.keys {
                Keys::One(key) | Keys::Prefix(key) => key.starts_with(&self.prefix),
                Keys::Range(start, end) => {
                    let ends_within = |limit: &Vec<u8>| end.is_some_and(|end| end <= &limit[..]);
                    start.starts_with(&self.prefix) && self.end.as_ref().is_none_or(ends_within)
                }
            }
    }
}

/// The grants of one caller.
#[derive(Default)]
pub(super) struct Grants {
    everywhere: Vec<Scope>,
    by_keyspace: BTreeMap<u32, Vec<Scope>>,
}

impl Grants {
    /// Collects grants that all name the caller.
    pub(super) fn of<'a>(grants: impl IntoIterator<Item = &'a v1::Grant>) -> Grants {
        let mut selected = Grants::default();
        for grant in grants {
            match id_of(grant.keyspace.as_ref()) {
                ALL_KEYSPACES => selected.everywhere.push(Scope::of(grant)),
                keyspace => {
                    selected.by_keyspace.entry(keyspace).or_default().push(Scope::of(grant))
                }
            }
        }
        selected
    }

    pub(super) fn is_empty(&self) -> bool {
        self.everywhere.is_empty() && self.by_keyspace.is_empty()
    }

    pub(super) fn count(&self) -> usize {
        self.everywhere.len() + self.by_keyspace.values().map(Vec::len).sum::<usize>()
    }

    pub(super) fn has_admin(&self) -> bool {
        let mut all = self.everywhere.iter().chain(self.by_keyspace.values().flatten());
        all.any(|scope| scope.role == Role::Admin && scope.prefix.is_empty())
    }

    pub(super) fn has_on_some_key(&self, role: Role, keyspace: u32) -> bool {
        let within = self.by_keyspace.get(&keyspace).into_iter().flatten();
        self.everywhere.iter().chain(within).any(|scope| includes(scope.role, role))
    }

    pub(super) fn cover(&self, need: &Need<'_>) -> bool {
        let within = self.by_keyspace.get(&need.keyspace).into_iter().flatten();
        self.everywhere.iter().chain(within).any(|scope| scope.covers(need))
    }
}

/// Finds a grant that gives `caller` what it needs. Fails if `caller` is not a principal.
pub fn explain<'a>(
    grants: &'a [v1::Grant],
    caller: &str,
    need: &Need<'_>,
) -> Result<Option<&'a v1::Grant>, String> {
    principal::check(caller)?;
    let principals = [caller.to_owned()];
    let mut own = grants.iter().filter(|it| principal::matches(&it.principal, &principals));
    Ok(own.find(|grant| Grants::of([*grant]).cover(need)))
}

#[cfg(test)]
mod tests;
