//! Defines the options of `backup`.

use clap::Args;
use clap::builder::RangedU64ValueParser;
use coracle_proto::limits::VALUE_BYTES_MAX;
use coracle_proto::units::size_in_bytes;

use crate::rounds::RoundsOptions;

/// Largest size or rate. It is the upper limit of `backup.rate`.
const SIZE_MAX: u64 = 1 << 40;

/// Most keys. Their numbers must fit the digits of a key.
const KEYS_MAX: u64 = 100_000_000_000;

/// Most nodes on one machine.
const NODES_MAX: u64 = 9;

/// Options of `backup`.
#[derive(Debug, Args)]
pub struct BackupOptions {
    /// The nodes' backup.rate
    #[arg(long, default_value = "64MiB", value_name = "SIZE", value_parser = parse_size)]
    pub(super) rate: u64,
    /// Value size of the data to back up
    #[arg(long, default_value_t = 4_096, value_name = "BYTES")]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(..=VALUE_BYTES_MAX as u64))]
    pub(super) value: usize,
    /// Size of all keys and values, such as 20GiB [default: 1GiB, quick: 256MiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub(super) growth: Option<u64>,
    /// Number of keys, instead of a size
    #[arg(long, value_name = "K", conflicts_with = "growth")]
    #[arg(value_parser = clap::value_parser!(u64).range(10..=KEYS_MAX))]
    pub(super) keys: Option<u64>,
    /// Number of nodes
    #[arg(long, default_value_t = 1, value_name = "N")]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..=NODES_MAX))]
    pub(super) nodes: usize,
    #[command(flatten)]
    pub(super) run: RoundsOptions,
}

fn parse_size(text: &str) -> Result<u64, String> {
    let size = size_in_bytes(text).filter(|size| (1 << 20..=SIZE_MAX).contains(size));
    size.ok_or_else(|| "use a size from 1MiB to 1TiB, such as 64MiB or 20GiB".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_has_limits() {
        assert_eq!(["64MiB", "20GiB"].map(parse_size), [Ok(64 << 20), Ok(20 << 30)]);
        for text in ["64", "GiB", "0MiB", "2TiB", "99999999999999TiB"] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }
}
