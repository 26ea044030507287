//! Finds the closest known word for "did you mean" hints.

/// Returns the known word closest to `input`, if one is close enough.
pub(super) fn nearest<'a>(
    input: &str,
    candidates: impl Iterator<Item = &'a str>,
) -> Option<&'a str> {
    let input = input.to_ascii_lowercase();
    let near = candidates.filter_map(|word| {
        // Swapping two adjacent letters counts as one edit.
        let distance = strsim::osa_distance(&input, word);
        // Allow edits to a third of the letters; with more, any two short words match.
        (distance <= input.chars().count().max(word.chars().count()) / 3)
            .then_some((distance, word))
    });
    near.min_by_key(|(distance, _)| *distance).map(|(_, word)| word)
}

/// Returns the likely intended key (`section.name`). Handles typos, a wrong section and partial
/// names.
pub(super) fn nearest_key<'a>(
    input: &str,
    candidates: impl Iterator<Item = &'a str> + Clone,
) -> Option<&'a str> {
    if let Some(key) = nearest(input, candidates.clone()) {
        return Some(key);
    }
    let last = |key: &'a str| key.rsplit('.').next().unwrap_or(key);
    let (section, name) = input.split_once('.').unwrap_or(("", input));
    if name.is_empty() {
        return None;
    }
    let mut by_name = candidates.clone().filter(|key| last(key) == name);
    let mut by_part = candidates.filter(|key| key.starts_with(section) && last(key).contains(name));
    by_name.next().or_else(|| by_part.next())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_word_is_found_and_a_far_one_is_not() {
        let words = ["info", "debug", "trace"];
        assert_eq!(nearest("inof", words.into_iter()), Some("info"));
        assert_eq!(nearest("DEBUG", words.into_iter()), Some("debug"));
        assert_eq!(nearest("verbose", words.into_iter()), None);
    }

    #[test]
    fn keys_are_found_by_name_and_by_part() {
        let keys = ["raft.heartbeat_interval", "listen.client", "node.zone"];
        let find = |input| nearest_key(input, keys.into_iter());
        assert_eq!(find("raft.heartbeat_intervall"), Some("raft.heartbeat_interval"));
        assert_eq!(find("server_settings.zone"), Some("node.zone"));
        assert_eq!(find("raft.heartbeat"), Some("raft.heartbeat_interval"));
        assert_eq!(find("quota.bytes"), None);
    }
}
