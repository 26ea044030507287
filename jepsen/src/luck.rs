//! Derives an independent RNG for each aspect of a run, so that the draws of one aspect never shift
//! another's.

use coracle_storage::fs::faulty::Dice;

/// Returns the RNG for one aspect of a seed.
pub fn of(seed: u64, aspect: &str) -> Dice {
    let mix = |seed: u64, byte: u8| Dice::new(seed ^ u64::from(byte)).roll();
    // Mix the seed first: adjacent seeds differ by as little as adjacent letters.
    Dice::new(aspect.bytes().fold(Dice::new(seed).roll(), mix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aspects_and_seeds_have_luck_of_their_own() {
        assert_eq!(of(1, "a").roll(), of(1, "a").roll());
        let all = [of(1, "a"), of(1, "b"), of(2, "a"), of(1, "ab"), of(1, "ba")];
        let drawn: std::collections::BTreeSet<u64> = all.map(|mut dice| dice.roll()).into();
        assert_eq!(drawn.len(), 5);
    }
}
