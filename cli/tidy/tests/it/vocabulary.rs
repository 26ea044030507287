//! Keeps words that `docs/glossary.md` replaces out of names, comments, messages and documents.

use super::tree::{self, File};
use super::{expect_none, expect_one};

/// Retired words, each with its replacement.
const RETIRED: &[(&str, &str)] = &[
    ("whoever", "the actor's name"),
    ("whom", "target"),
    ("told", "sent, reported or returned"),
    ("at hand", "cached"),
    ("kin", "lineage"),
    ("luck", "rng"),
    ("rig", "harness or testbed"),
    ("seam", "env"),
    ("seams", "env"),
    ("read point", "read index"),
    ("stamped", "timestamped"),
    ("anew", "again"),
    ("of late", "recently"),
];

/// This list, and texts that the project cannot reword.
const EXEMPT: &[&str] = &["workspace/vocabulary.rs", "LICENSE", "golden/first-release.txt"];

#[test]
fn retired_words_are_not_used() {
    expect_none("use the terms of docs/glossary.md", &retired_words(&tree::files()));
}

#[test]
fn the_rule_can_fail() {
    let case = |text: &str| retired_words(&[File::new("a.rs", text)]);
    for wrong in ["// It is at hand.", "fn get_at_hand()", "struct AtHand;", "AT_HAND_MAX"] {
        expect_one(&case(wrong), "cached");
    }
    assert!(case("that handle, kind, Trigger").is_empty());
}

fn retired_words(files: &[File]) -> Vec<String> {
    let patterns: Vec<_> = RETIRED.iter().map(|(old, new)| (format!(" {old} "), new)).collect();
    let mut problems = Vec::new();
    for file in files.iter().filter(|file| !EXEMPT.iter().any(|part| file.path.contains(part))) {
        for (number, line) in (1..).zip(file.text.lines().map(words)) {
            for (old, new) in patterns.iter().filter(|(old, _)| line.contains(old)) {
                problems.push(format!("{}:{number}: {:?}, use {new}", file.path, old.trim()));
            }
        }
    }
    problems
}

/// Splits prose and identifiers into lower-case words, each between spaces.
fn words(line: &str) -> String {
    let (mut words, mut previous) = (String::from(" "), ' ');
    for char in line.chars().chain([' ']) {
        if previous.is_lowercase() && char.is_uppercase() {
            words.push(' ');
        }
        words.push(if char.is_alphanumeric() { char.to_ascii_lowercase() } else { ' ' });
        previous = char;
    }
    words
}
