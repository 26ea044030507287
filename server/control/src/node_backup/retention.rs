//! Decides, as pure functions, how long a checkpoint may stay. It keeps files that compaction has
//! replaced, and with them disk space and deleted values.

use std::time::Duration;

use coracle_storage_env::fs::Space;

/// Disk usage above which checkpoints go if little is free.
const USED_PERCENT_MAX: u128 = 85;
/// Free space that counts as little, in reserves. A large disk has room beyond 85 %.
const LITTLE_FREE_RESERVES: u64 = 4;
/// Time without a mention by the controller after which a checkpoint goes. The message that ended
/// its upload may have been lost.
const SILENCE_MAX: Duration = Duration::from_secs(3_600);
/// The same for the result of a finished upload, which takes almost no space.
pub(super) const RESULT_SILENCE_MAX: Duration = Duration::from_secs(86_400);

/// Returns why the disk has no room for checkpoints, if so. They go well before the node would
/// refuse writes.
pub(super) fn lacks_space(space: Space, reserve_bytes: u64) -> Option<String> {
    let Space { free_bytes, total_bytes } = space;
    let used_bytes = u128::from(total_bytes.saturating_sub(free_bytes));
    let is_mostly_used = used_bytes * 100 > u128::from(total_bytes) * USED_PERCENT_MAX;
    let needed_bytes = match is_mostly_used {
        true => reserve_bytes.saturating_mul(LITTLE_FREE_RESERVES),
        false => reserve_bytes.saturating_add(reserve_bytes / 2),
    };
    (free_bytes < needed_bytes).then(|| {
        format!(
            "the disk has {} MiB free, and a checkpoint needs {} MiB: free space or add a node",
            free_bytes >> 20,
            needed_bytes >> 20
        )
    })
}

/// Returns why a checkpoint of this age must go, if so. `silence` is the time since the controller
/// mentioned it.
pub(super) fn is_outdated(
    age: Duration,
    silence: Duration,
    forget_after: Duration,
) -> Option<String> {
    // A store holds a deleted value for about half of `forget_after`; its checkpoint gets the rest.
    if age >= forget_after / 2 {
        return Some(format!(
            "the upload took {} s, half of storage.forget_after, and its checkpoint may hold \
             deleted values: check the bucket, or raise backup.rate or storage.forget_after",
            age.as_secs()
        ));
    }
    (silence >= SILENCE_MAX)
        .then(|| "no controller has asked for the upload for an hour".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_go_near_the_reserve_or_when_a_full_disk_has_little_free() {
        let lacks = |free_mib: u64, total_mib: u64| {
            let space = Space { free_bytes: free_mib << 20, total_bytes: total_mib << 20 };
            lacks_space(space, 1_000 << 20).is_some()
        };
        assert!(!lacks(3_000, 20_000) && lacks(2_999, 20_000), "85 % used");
        assert!(!lacks(4_000, 1_000_000) && lacks(3_999, 1_000_000), "a large disk");
        assert!(!lacks(1_500, 2_000) && lacks(1_499, 2_000), "a small disk");
    }

    #[test]
    fn checkpoints_go_with_age_or_silence() {
        let outdated = |age, silence| {
            let [age, silence, forget_after] = [age, silence, 10_000].map(Duration::from_secs);
            is_outdated(age, silence, forget_after)
        };
        assert_eq!(outdated(4_999, 3_599), None);
        assert!(outdated(5_000, 0).unwrap().contains("storage.forget_after"));
        assert!(outdated(3_600, 3_600).unwrap().contains("no controller"));
    }
}
