//! Derives an independent RNG for each aspect of a run, so that the draws of one aspect never shift
//! another's.

use coracle_storage_env::fs::faulty::SeededRng;

/// Returns the RNG for one aspect of a seed.
pub fn of(seed: u64, aspect: &str) -> SeededRng {
    let mix = |seed: u64, byte: u8| SeededRng::new(seed ^ u64::from(byte)).next_u64();
    // Mix the seed first: adjacent seeds differ by as little as adjacent letters.
    SeededRng::new(aspect.bytes().fold(SeededRng::new(seed).next_u64(), mix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aspects_and_seeds_have_independent_rngs() {
        assert_eq!(of(1, "a").next_u64(), of(1, "a").next_u64());
        let all = [of(1, "a"), of(1, "b"), of(2, "a"), of(1, "ab"), of(1, "ba")];
        let drawn: std::collections::BTreeSet<u64> = all.map(|mut rng| rng.next_u64()).into();
        assert_eq!(drawn.len(), 5);
    }
}
