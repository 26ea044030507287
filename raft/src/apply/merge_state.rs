//! Defines a group's replicated merge progress and its encoding (FORMAT.md).

use bytes::{BufMut, BytesMut};

use crate::wire::{Malformed, Reader};

const FORMAT_VERSION: u8 = 1;

/// Merge progress. Part of the replicated state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MergeState {
    /// The id of the merge in progress, and whether this group is the absorbing side.
    pub merging: Option<(u64, bool)>,
    /// The id of the merge that froze the group, and the index of the freeze entry.
    pub frozen: Option<(u64, u64)>,
    /// The id of the last merge in which the group absorbed a neighbour.
    pub absorbed: Option<u64>,
    /// Whether the stored record is out of date.
    changed: bool,
}

impl MergeState {
    pub(super) fn take_changed(&mut self) -> Option<BytesMut> {
        std::mem::replace(&mut self.changed, false).then(|| {
            let mut out = BytesMut::with_capacity(40);
            out.put_u8(FORMAT_VERSION);
            out.put_u8(u8::from(self.merging.is_some()));
            if let Some((merge, absorbs)) = self.merging {
                out.put_u64(merge);
                out.put_u8(u8::from(absorbs));
            }
            out.put_u8(u8::from(self.frozen.is_some()));
            if let Some((merge, index)) = self.frozen {
                out.put_u64(merge);
                out.put_u64(index);
            }
            out.put_u8(u8::from(self.absorbed.is_some()));
            if let Some(merge) = self.absorbed {
                out.put_u64(merge);
            }
            out
        })
    }

    pub(super) fn get(reader: &mut Reader) -> Result<MergeState, Malformed> {
        if reader.u8()? != FORMAT_VERSION {
            return Err(Malformed("unknown merge record format version"));
        }
        let merging = reader.option(|reader| Ok((reader.u64()?, reader.bool()?)))?;
        let frozen = reader.option(|reader| Ok((reader.u64()?, reader.u64()?)))?;
        let absorbed = reader.option(Reader::u64)?;
        Ok(MergeState { merging, frozen, absorbed, changed: false })
    }

    pub(super) fn mark_changed(&mut self) {
        self.changed = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let mut state = MergeState {
            merging: Some((1, true)),
            frozen: Some((2, 3)),
            absorbed: Some(4),
            changed: true,
        };
        let bytes = state.take_changed().expect("the record changed").freeze();
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let expected = "01".to_owned()
            + "01000000000000000101"
            + "0100000000000000020000000000000003"
            + "010000000000000004";
        assert_eq!(hex, expected);
        assert_eq!(MergeState::get(&mut Reader::new(bytes)), Ok(state));
        assert_eq!(state.take_changed(), None);
    }
}
