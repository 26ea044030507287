//! Encodes and decodes the mark of a write: its position in a shard's log, as URL-safe text.
//!
//! A mark returns from browsers, so it is untrusted. It holds no version, which a node would take
//! for the time at which keys expire, and it never enters a client's session.
//!
//! It is not signed, because a forged one permits only a stale read. A signature would need a
//! shared key, and would not stop the replay of an old mark.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use coracle_proto::token::{Seen, SessionToken};

use crate::topology::ShardId;

/// Length of a mark: a session token of one shard, 39 bytes, in Base64. Other text is not decoded.
const MARK_CHARS: usize = 52;

/// A position in a shard's log at or after a write.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct WriteMark {
    pub(crate) shard: ShardId,
    pub(crate) index: u64,
}

impl WriteMark {
    pub(crate) fn encode(self) -> String {
        let mut token = SessionToken::default();
        self.add_to(&mut token);
        URL_SAFE_NO_PAD.encode(token.encode())
    }

    /// Returns `None` unless `text` is an undamaged mark.
    pub(crate) fn decode(text: &str) -> Option<WriteMark> {
        if text.len() != MARK_CHARS {
            return None;
        }
        let token = SessionToken::decode(&URL_SAFE_NO_PAD.decode(text).ok()?).ok()?;
        let (shard, Seen { index, .. }) = token.seen().next()?;
        Some(WriteMark { shard, index })
    }

    /// Makes a read with `token` wait for this position. It needs no epoch, because it is only
    /// sent to the shard that it names.
    pub(crate) fn add_to(self, token: &mut SessionToken) {
        token.observe(self.shard, Seen { epoch: 0, index: self.index }, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mark_is_url_safe_and_every_changed_character_is_detected() {
        let mark = WriteMark { shard: ShardId(3), index: u64::MAX - 7 };
        let text = mark.encode();
        assert_eq!(WriteMark::decode(&text), Some(mark));
        assert!(text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)));
        for at in 0..text.len() {
            let mut damaged = text.clone();
            damaged.replace_range(at..=at, if &text[at..=at] == "A" { "B" } else { "A" });
            assert_eq!(WriteMark::decode(&damaged), None, "{damaged}");
            assert_eq!(WriteMark::decode(&text[..at]), None);
        }
    }
}
