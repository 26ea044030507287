//! Repeats seeds that once found a bug, and sweeps that are too long for CI.

use super::{sim, text};

/// In this seed, a node has less than a round trip left to forward a write.
#[test]
fn request_is_not_forwarded_if_its_response_would_be_late() {
    let output = sim(&["--regions", "--seed", "17"]);
    assert!(output.status.success(), "{}", text(&output));
}

/// In this seed, a node's first forwarded request has too little time for a handshake.
#[test]
fn first_forwarded_request_finds_a_connection() {
    let output = sim(&["--regions", "--seed", "97"]);
    assert!(output.status.success(), "{}", text(&output));
}

/// In seed 12 a merge waits for a destroyed region, and the layout that replaces it for the merge.
/// In seed 706 the two voters that remain campaign within one round trip.
#[test]
fn region_that_is_lost_during_a_merge_blocks_neither_layout_nor_election() {
    for seed in ["12", "706"] {
        let output = sim(&["--regions", "--seed", seed]);
        let text = text(&output);
        assert!(output.status.success(), "{text}");
        assert!(text.contains("loss after a merge"), "the seed's faults have changed:\n{text}");
    }
}

#[test]
fn many_composed_disasters_lose_nothing() {
    let output = sim(&["--disaster", "composed", "--seeds", "20"]);
    assert!(output.status.success(), "{}", text(&output));
}

/// In this seed, a node leaves while the controller cannot reach it, and later returns to service.
#[test]
fn node_that_left_unreachable_is_ready_when_it_returns() {
    let output = sim(&["--claims", "--seed", "43"]);
    assert!(output.status.success(), "{}", text(&output));
}

/// In these seeds, one batch stores a result and evicts it. A lagging replica writes that result
/// after its version has been fixed for reads, so the observer must know it from the first batch.
#[test]
fn a_result_that_ages_out_in_its_own_batch_is_observed() {
    for seed in ["445", "513"] {
        let output = sim(&["--seed", seed]);
        assert!(output.status.success(), "{}", text(&output));
    }
}
