//! Repeats on a standby the erasures and revocations that the primary made after the state that a
//! failover opens. They are known if the backup goes on beyond damage or a gap.

use coracle_backup::delta::State;
use coracle_backup::erasures::{Erasures, version_ms};
use coracle_backup::manifest::Manifest;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::letters::ErasedLetters;
use coracle_proto::feed_keys::QUEUES;
use coracle_proto::limits::CLOCK_BOUND;
use coracle_proto::v1;

use super::decide::policy_of;
use super::follower::StandbyFollower;
use super::stop::Stop;

impl StandbyFollower<'_> {
    /// Deletes the keys and dead letters of the erasures that the `applied` state lacks, and returns
    /// those erasures.
    pub(super) async fn erase_later(
        &self,
        applied: &State,
        newer: &[State],
    ) -> Result<Vec<v1::Erasure>, Stop> {
        let later = later_erasures(applied, newer);
        let version = self.position.applied;
        let erased = repeated(&later, version_ms(version)).by_name(&applied.keyspaces);
        let letters = ErasedLetters { erased, version };
        for keyspace in applied.keyspaces.iter().filter(|it| applied.since(it.id).is_some()) {
            if let Some(erased) = letters.erased.get(&keyspace.name) {
                self.erase(keyspace.id, erased).await?;
            }
            if is_queues(&keyspace.name) && !letters.erased.is_empty() {
                self.erase_letters(keyspace.id, &letters).await?;
            }
        }
        Ok(later)
    }

    /// Reads the newest delta and the newest base that are intact, if they are newer than the
    /// standby. Each lists all earlier erasures.
    pub(super) async fn newest_states(&self) -> Result<Vec<State>, Stop> {
        let (origin, applied) = (self.origin, self.position.applied);
        let folder = origin.newest_series().await?;
        let series = origin.series(&folder);
        let mut states = Vec::new();
        if let Some(name) = series.newest().await?.filter(|it| it.to > applied) {
            states.extend(unless_damaged(origin.state(&folder, name).await)?);
        }
        let bases = origin.bases().await?;
        for name in bases.iter().rev().filter(|it| it.complete && it.version > applied) {
            if let Some(state) = unless_damaged(origin.base_state(&name.folder).await)? {
                states.push(state);
                break;
            }
        }
        Ok(states)
    }
}

/// Returns the policy of the `applied` state, with the keys that `newer` ones revoke.
pub(super) fn with_later_revocations(
    applied: &State,
    newer: &[State],
) -> Result<Option<v1::Policy>, Failure> {
    let Some(mut policy) = policy_of(applied)? else { return Ok(None) };
    for state in newer {
        for key in policy_of(state)?.unwrap_or_default().revoked {
            if policy.revoked.iter().all(|it| it.key_hash != key.key_hash) {
                policy.revoked.push(key);
            }
        }
    }
    Ok(Some(policy))
}

fn unless_damaged<T>(result: Result<T, Stop>) -> Result<Option<T>, Stop> {
    match result {
        Err(Stop::Blocked(_)) => Ok(None),
        result => result.map(Some),
    }
}

fn later_erasures(applied: &State, newer: &[State]) -> Vec<v1::Erasure> {
    let mut later: Vec<v1::Erasure> = Vec::new();
    for erasure in newer.iter().flat_map(|state| &state.erasures) {
        if !applied.erasures.contains(erasure) && !later.contains(erasure) {
            later.push(erasure.clone());
        }
    }
    later
}

/// The backup may be that of any ring.
fn is_queues(name: &str) -> bool {
    name.split('-').next() == Some(QUEUES)
}

fn repeated(later: &[v1::Erasure], applied_ms: u64) -> Erasures {
    // A restore records old erasures anew, and those spare the keys written after them. The
    // controller's clock dates an erasure, and may be behind.
    let mut erasures = Erasures::new("", applied_ms.saturating_sub(CLOCK_BOUND.as_millis() as u64));
    erasures.add_manifest(&Manifest { erasures: later.to_vec(), ..Manifest::default() });
    erasures
}

#[cfg(test)]
mod tests {
    use coracle_backup::erasures::Erased;
    use coracle_proto::credentials::Sha256;
    use prost::Message;

    use super::*;

    fn erased_in(keyspace: &v1::Keyspace, later: &[v1::Erasure], applied_ms: u64) -> Erased {
        repeated(later, applied_ms).by_name(&[]).remove(&keyspace.name).unwrap_or_default()
    }

    #[test]
    fn a_key_that_was_revoked_beyond_the_damage_stays_revoked() {
        let policy = |hashes: &[&'static str]| {
            let key =
                |&it: &&'static str| v1::RevokedKey { key_hash: it.into(), names: String::new() };
            v1::Policy { revoked: hashes.iter().map(key).collect(), ..Default::default() }
        };
        let state =
            |it: v1::Policy| State { policy: it.encode_to_vec().into(), ..State::default() };
        let opened = with_later_revocations(&state(policy(&["a"])), &[state(policy(&["a", "b"]))]);
        assert_eq!(opened.unwrap(), Some(policy(&["a", "b"])));
    }

    #[test]
    fn only_an_erasure_that_the_opened_state_lacks_deletes_keys() {
        let erasure = |prefix: &[u8]| {
            let mut erasure = v1::Erasure { prefix_length: 2, ..Default::default() };
            erasure.prefix_hash = Sha256::of(prefix).0.to_vec().into();
            erasure.keyspace.get_or_insert_default().name = "users".to_owned();
            erasure
        };
        let applied = State { erasures: vec![erasure(b"1/")], ..State::default() };
        let newer = || State { erasures: vec![erasure(b"1/"), erasure(b"2/")], ..State::default() };
        let later = later_erasures(&applied, &[newer(), newer()]);
        assert_eq!(later, [erasure(b"2/")]);
        let named = |name: &str| v1::Keyspace { name: name.to_owned(), ..Default::default() };
        let erased = erased_in(&named("users"), &later, 0);
        assert!(erased.covers(b"2/mail", 9) && !erased.covers(b"1/written again", 9));
        assert_eq!(erased_in(&named("orders"), &later, 0), Erased::default());
    }

    #[test]
    fn an_old_erasure_that_a_restore_has_recorded_spares_newer_keys() {
        const APPLIED_MS: u64 = 900_000;
        let covers = |erased_at_ms: u64, written_ms: u64| {
            let mut erasure = v1::Erasure { prefix_length: 2, erased_at_ms, ..Default::default() };
            erasure.prefix_hash = Sha256::of(b"1/").0.to_vec().into();
            erasure.keyspace.get_or_insert_default().name = "users".to_owned();
            let users = v1::Keyspace { name: "users".to_owned(), ..Default::default() };
            erased_in(&users, &[erasure], APPLIED_MS).covers(b"1/mail", written_ms << 16)
        };
        assert!(covers(500_000, 100_000) && !covers(500_000, 600_000));
        assert!(covers(APPLIED_MS - 1, APPLIED_MS), "the controller's clock is behind");
    }
}
