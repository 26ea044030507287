//! Finds the closest known word for "did you mean" hints.

/// Returns the known word closest to `input`, if one is close enough.
pub(super) fn nearest<'a>(
    input: &str,
    candidates: impl Iterator<Item = &'a str>,
) -> Option<&'a str> {
    let input = input.to_ascii_lowercase();
    let near = candidates.filter_map(|word| {
        let distance = distance(&input, word);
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

/// Computes the Levenshtein distance, counting an adjacent transposition as one edit.
fn distance(left: &str, right: &str) -> usize {
    let (left, right): (Vec<char>, Vec<char>) = (left.chars().collect(), right.chars().collect());
    let mut two_above: Vec<usize> = Vec::new();
    let mut above: Vec<usize> = (0..=right.len()).collect();
    for i in 1..=left.len() {
        let mut row = vec![i];
        for j in 1..=right.len() {
            let cost = usize::from(left[i - 1] != right[j - 1]);
            let mut best = (above[j - 1] + cost).min(above[j] + 1).min(row[j - 1] + 1);
            let swapped =
                i > 1 && j > 1 && left[i - 1] == right[j - 2] && left[i - 2] == right[j - 1];
            if swapped {
                best = best.min(two_above[j - 2] + 1);
            }
            row.push(best);
        }
        two_above = std::mem::replace(&mut above, row);
    }
    above[right.len()]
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

    #[test]
    fn distances() {
        for (left, right, steps) in
            [("", "abc", 3), ("abc", "abc", 0), ("abcd", "abdc", 1), ("kitten", "sitting", 3)]
        {
            assert_eq!(distance(left, right), steps, "{left} {right}");
        }
    }
}
