//! Tests the splits and moves of a modelled cluster whose data and nodes grow.

mod model;

use std::time::Duration;

use model::Model;

const GIB: u64 = 1 << 30;
const HOUR: Duration = Duration::from_secs(3_600);

#[test]
fn a_shard_just_above_the_split_size_splits_once() {
    // A cleanup may never happen, for lack of space.
    for cleanup in [Duration::from_secs(1_024), 9 * HOUR] {
        let mut model = Model::new(3 * 17 * GIB);
        model.cleanup = cleanup;
        model.run(Duration::from_secs(60));
        assert_eq!(model.shards().count(), 6, "the halves do not delay their parents' neighbours");
        model.replace_controller();
        model.run(HOUR);
        assert_eq!(model.shards().count(), 6);
        assert!(model.samples <= 9 + 6 * 61, "each half is sampled once a minute");
        model.data *= 2;
        model.run(HOUR);
        assert_eq!(model.shards().count(), 12, "the halves have reached the size themselves");
    }
}
