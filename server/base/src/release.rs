//! Compares software versions: which of them may run together in a cluster.
//!
//! Two releases are compatible if their minor versions are equal or adjacent; the patch number and
//! any suffix are ignored. `1.0` is adjacent to the last `0.x`, and so on for each major version.

use std::fmt;

use coracle_proto::formats;

/// The last minor version of each earlier major version, from 0 on. Append to it when raising the
/// major version.
const LAST_MINORS: &[u32] = &[];

/// A software version. Not to be confused with the version of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release {
    major: u32,
    minor: u32,
    patch: u32,
}

impl Release {
    /// This program's version.
    pub const CURRENT: Release = Release {
        major: number(env!("CARGO_PKG_VERSION_MAJOR")),
        minor: number(env!("CARGO_PKG_VERSION_MINOR")),
        patch: number(env!("CARGO_PKG_VERSION_PATCH")),
    };

    /// The only release that neither sends nor records its version.
    pub const FIRST: Release = Release { major: 0, minor: 1, patch: 0 };

    /// Parses `1.2.3`, ignoring a suffix such as `-rc.1`.
    pub fn parse(text: &str) -> Option<Release> {
        let mut numbers = text.split(['-', '+']).next()?.split('.').map(|it| it.parse().ok());
        let release =
            Release { major: numbers.next()??, minor: numbers.next()??, patch: numbers.next()?? };
        numbers.next().is_none().then_some(release)
    }

    /// Parses the version that a node sent about itself.
    pub fn of_sender(text: &str) -> Option<Release> {
        if text.is_empty() { Some(Release::FIRST) } else { Release::parse(text) }
    }

    /// Formats the version that a node sent about itself; empty if it is malformed.
    pub fn name_of_sender(text: &str) -> String {
        Release::of_sender(text).map(|release| release.to_string()).unwrap_or_default()
    }

    /// Returns whether this is a later minor or major version than `other`.
    pub fn is_later_minor_than(self, other: Release) -> bool {
        (self.major, self.minor) > (other.major, other.minor)
    }

    /// Returns the newest version of [`formats`] for a node that claims this release. Claiming an
    /// earlier release lets a test create a cluster that is not finalized.
    pub fn newest_version(self) -> u32 {
        if Release::CURRENT.is_later_minor_than(self) { formats::FLOOR } else { formats::NEWEST }
    }

    /// Returns the version to install after `self` on the way to `target`, such as `0.2`, or `None`
    /// if the two are compatible.
    pub fn step_towards(self, target: Release) -> Option<String> {
        step(self, target, LAST_MINORS)
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

const fn number(text: &str) -> u32 {
    match u32::from_str_radix(text, 10) {
        Ok(number) => number,
        Err(_) => panic!("Cargo supplies decimal numbers"),
    }
}

fn step(from: Release, target: Release, last_minors: &[u32]) -> Option<String> {
    let last_minor = |major: u32| last_minors.get(major as usize).copied();
    // A program cannot know where its own major version will end. It assumes adjacency, and leaves
    // the decision to the later release.
    let is_last = |it: Release| last_minor(it.major).is_none_or(|last| it.minor >= last);
    let (older, newer) = (from.min(target), from.max(target));
    let is_compatible = match newer.major - older.major {
        0 => newer.minor - older.minor <= 1,
        1 => newer.minor == 0 && is_last(older),
        _ => false,
    };
    if is_compatible {
        return None;
    }
    let Release { major, minor, .. } = from;
    Some(if from < target && major < target.major && is_last(from) {
        format!("{}.0", major + 1)
    } else if from < target {
        format!("{major}.{}", minor + 1)
    } else if minor > 0 {
        format!("{major}.{}", minor - 1)
    } else {
        match last_minor(major - 1) {
            Some(last) => format!("{}.{last}", major - 1),
            None => format!("{}.x (the last one)", major - 1),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_adjacent_minor_versions_are_compatible() {
        for (from, target, expected) in [
            ("0.2.0", "0.2.9", None),
            ("0.1.0", "0.2.7", None),
            ("0.3.1", "0.2.0", None),
            ("0.1.9", "0.3.0", Some("0.2")),
            ("0.1.0", "0.5.0", Some("0.2")),
            ("0.5.0", "0.1.0", Some("0.4")),
            ("0.7.3", "1.0.1", None),
            ("1.0.1", "0.7.3", None),
            ("0.6.0", "1.0.0", Some("0.7")),
            ("0.7.0", "1.1.0", Some("1.0")),
            ("1.0.0", "0.6.0", Some("0.7")),
            ("0.7.0", "2.0.0", Some("1.0")),
            // The end of major version 1 is unknown.
            ("2.0.0", "1.3.0", None),
            ("2.0.0", "0.7.0", Some("1.x (the last one)")),
        ] {
            let parse = |text| Release::parse(text).unwrap();
            let found = step(parse(from), parse(target), &[7]);
            assert_eq!(found.as_deref(), expected, "{from} to {target}");
        }
    }

    #[test]
    fn an_earlier_release_knows_only_the_floor() {
        assert_eq!(Release::parse("0.6.0").unwrap().newest_version(), formats::FLOOR);
        assert_eq!(Release::CURRENT.newest_version(), formats::NEWEST);
    }

    #[test]
    fn every_earlier_major_version_has_its_last_minor_version() {
        assert_eq!(LAST_MINORS.len(), Release::CURRENT.major as usize);
    }

    #[test]
    fn versions_have_three_numbers() {
        assert_eq!(Release::parse(env!("CARGO_PKG_VERSION")), Some(Release::CURRENT));
        assert_eq!(Release::name_of_sender("1.20.3-rc.1+abc"), "1.20.3");
        assert_eq!(Release::name_of_sender(""), "0.1.0");
        for wrong in ["", "1.2", "1.2.3.4", "v1.2.3", "1..3", "1.2.99999999999"] {
            assert_eq!(Release::parse(wrong), None, "{wrong}");
        }
    }
}
