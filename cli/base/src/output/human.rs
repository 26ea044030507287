//! Formats counts with their nouns for display.

use coracle_proto::units::count;

/// Formats a count with its noun: `1 move`, `3 moves`.
pub fn plural(number: usize, one: &str, many: &str) -> String {
    if number == 1 { format!("1 {one}") } else { format!("{number} {many}") }
}

/// Formats a count in groups of digits, with a regular noun: `1 record`, `63 666 records`.
pub fn count_of(number: u64, noun: &str) -> String {
    format!("{} {noun}{}", count(number), if number == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_counts_with_nouns() {
        assert_eq!(count_of(0, "record"), "0 records");
        assert_eq!(count_of(1, "record"), "1 record");
        assert_eq!(count_of(1_001, "record"), "1 001 records");
    }
}
