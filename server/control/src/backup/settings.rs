//! Validates a backup's settings.

use coracle_backup::BucketUrl;
use coracle_proto::layout::DEFAULT_RING;
use coracle_proto::limits::check_keyspace_name;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{DELETED_KEYSPACE_PREFIX, SYSTEM_KEYSPACE};
use coracle_proto::v1;

/// Minimum interval between bases. Each one makes a checkpoint of every shard.
const EVERY_MS_MIN: u64 = 1_000;
/// Maximum interval between bases: a year. A longer one is probably a wrong unit.
const EVERY_MS_MAX: u64 = 366 * 24 * 3_600 * 1_000;
/// Maximum keyspaces to leave out, so that all backups fit one record. Beyond: `TOO_LARGE`.
pub(super) const WITHOUT_MAX: usize = 128;

/// Valid settings.
#[derive(Debug, Clone)]
pub(super) struct ValidSettings {
    /// The settings, with the URL in its canonical form, `without` sorted, and no name for the ring
    /// `default`.
    pub(super) settings: v1::BackupSettings,
    /// The backup's URL, including its name.
    pub(super) url: BucketUrl,
}

/// Checks what does not depend on the cluster.
pub(super) fn validate(mut settings: v1::BackupSettings) -> Result<ValidSettings, Fault> {
    if check_keyspace_name(&settings.name).is_err() {
        let message = "a backup's name has 1 to 64 characters of a-z, 0-9, _ and -";
        return Err(Fault::invalid("name", message));
    }
    let parse =
        |url: &str| BucketUrl::parse(url).map_err(|error| Fault::invalid("url", error.to_string()));
    let parent = parse(&settings.url)?;
    // The name may take the URL beyond its maximum length.
    let url = parse(&parent.join(&settings.name).to_string())?;
    if settings.every_ms != 0 && !(EVERY_MS_MIN..=EVERY_MS_MAX).contains(&settings.every_ms) {
        let message = format!("--every is {} ms: it must be from 1s to 366d", settings.every_ms);
        return Err(Fault::invalid("every_ms", message));
    }
    if settings.keep_monthly > 0 && settings.keep_ms == 0 {
        let message = "--keep-monthly needs --keep, without which the cluster keeps every base";
        return Err(Fault::invalid("keep_monthly", message));
    }
    settings.without.sort();
    settings.without.dedup();
    if settings.without.len() > WITHOUT_MAX {
        let count = settings.without.len();
        let message = format!("--without names {count} keyspaces, at most {WITHOUT_MAX}");
        return Err(Fault::new(Reason::TooLarge, message));
    }
    settings.url = parent.to_string();
    if settings.ring == DEFAULT_RING {
        settings.ring.clear();
    }
    Ok(ValidSettings { settings, url })
}

/// Refuses to leave out a keyspace that the ring lacks: a misspelled name would copy its data.
pub(super) fn check_without(
    without: &[String],
    keyspaces: &[v1::Keyspace],
    ring: u64,
) -> Result<(), Fault> {
    for name in without {
        let message = match keyspaces.iter().find(|it| holds_user_data(it) && it.name == *name) {
            Some(keyspace) if keyspace.ring == ring => continue,
            Some(_) => format!(
                "keyspace {name} is in another ring, which the backup does not cover: drop it from \
                 --without"
            ),
            None => format!("there is no keyspace named {name} to leave out: coracle keyspace ls"),
        };
        return Err(Fault::new(Reason::UnknownKeyspace, message));
    }
    Ok(())
}

/// Returns the name of a backup's ring for messages.
pub(super) fn ring_name(settings: &v1::BackupSettings) -> &str {
    if settings.ring.is_empty() { DEFAULT_RING } else { &settings.ring }
}

/// Returns false for the system keyspace and for deleted ones.
pub(super) fn holds_user_data(keyspace: &v1::Keyspace) -> bool {
    keyspace.id != SYSTEM_KEYSPACE.0 && !keyspace.name.starts_with(DELETED_KEYSPACE_PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::testing::{keyspace, settings};

    #[test]
    fn settings_are_brought_into_one_form() {
        let without = ["b", "a", "b"].map(str::to_owned).to_vec();
        let url = "s3://bucket/prod/".to_owned();
        let valid = validate(v1::BackupSettings { url, without, ..settings("main", 0).settings });
        let valid = valid.unwrap();
        assert_eq!(valid.settings.url, "s3://bucket/prod");
        assert_eq!(valid.settings.without, ["a", "b"]);
        assert_eq!(valid.url.to_string(), "s3://bucket/prod/main");
    }

    #[test]
    fn invalid_settings_are_refused() {
        let reason = |edit: fn(&mut v1::BackupSettings)| {
            let mut edited = settings("main", 0).settings;
            edit(&mut edited);
            validate(edited).err().map(|fault| fault.reason)
        };
        let (invalid, too_large) = (Some(Reason::InvalidArgument), Some(Reason::TooLarge));
        assert_eq!(reason(|it| it.name = String::new()), invalid);
        assert_eq!(reason(|it| it.name = "../up".to_owned()), invalid);
        assert_eq!(reason(|it| it.url = "relative/path".to_owned()), invalid);
        assert_eq!(reason(|it| it.url = "/a".repeat(399)), invalid);
        assert_eq!(reason(|it| it.every_ms = EVERY_MS_MIN - 1), invalid);
        assert_eq!(reason(|it| it.every_ms = EVERY_MS_MIN), None);
        assert_eq!(reason(|it| it.every_ms = u64::MAX), invalid);
        assert_eq!(reason(|it| it.keep_monthly = 1), invalid);
        let many = reason(|it| it.without = (0..=WITHOUT_MAX).map(|n| format!("k{n}")).collect());
        assert_eq!(many, too_large);
    }

    #[test]
    fn only_existing_keyspaces_can_be_left_out() {
        let keyspaces = [keyspace(SYSTEM_KEYSPACE.0, "system"), keyspace(5, "cache")];
        let check = |name: &str| check_without(&[name.to_owned()], &keyspaces, 0);
        assert!(check("cache").is_ok());
        assert_eq!(check("cahce").unwrap_err().reason, Reason::UnknownKeyspace);
        assert!(check("system").is_err());
        let foreign = check_without(&["cache".to_owned()], &keyspaces, 7).unwrap_err();
        assert!(foreign.message.contains("in another ring"), "{foreign}");
    }
}
