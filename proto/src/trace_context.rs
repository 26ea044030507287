//! Encodes the ids of a span, as a W3C `traceparent` and as the bytes of a pipelined operation.

use std::fmt;

use bytes::Bytes;

/// The header that carries the context outside pipelines.
pub const HEADER: &str = "traceparent";

/// Identifies a span in a distributed trace. `Display` gives its W3C `traceparent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceContext {
    /// The trace. Nodes ignore a context in which this is zero.
    pub trace_id: [u8; 16],
    /// The span. Nodes ignore a context in which this is zero.
    pub span_id: [u8; 8],
    /// Whether the trace is being recorded.
    pub sampled: bool,
}

impl TraceContext {
    /// Parses a `traceparent`. Returns `None` if it is malformed.
    pub fn parse(text: &str) -> Option<TraceContext> {
        let mut fields = text.split('-');
        let mut next = |digits: usize| {
            let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
            let field = fields.next().filter(|it| it.len() == digits && it.bytes().all(is_digit));
            u128::from_str_radix(field?, 16).ok()
        };
        let (version, trace, span, flags) = (next(2)?, next(32)?, next(16)?, next(2)?);
        // Later versions may append fields.
        if version == 0xff || (version == 0 && fields.next().is_some()) {
            return None;
        }
        TraceContext::checked(trace.to_be_bytes(), (span as u64).to_be_bytes(), flags as u8)
    }

    /// Decodes `PipelineRequest.trace_context`. Returns `None` if it is empty or malformed.
    #[inline]
    pub fn decode(bytes: &[u8]) -> Option<TraceContext> {
        let (trace_id, rest) = bytes.split_first_chunk::<16>()?;
        let (span_id, &[flags]) = rest.split_first_chunk::<8>()? else { return None };
        TraceContext::checked(*trace_id, *span_id, flags)
    }

    /// Encodes `PipelineRequest.trace_context`.
    pub fn encode(self) -> Bytes {
        [&self.trace_id[..], &self.span_id[..], &[u8::from(self.sampled)][..]].concat().into()
    }

    /// Returns the trace id in 32 hexadecimal digits, as tracing tools show it.
    pub fn trace_id_hex(self) -> String {
        format!("{:032x}", u128::from_be_bytes(self.trace_id))
    }

    fn checked(trace_id: [u8; 16], span_id: [u8; 8], flags: u8) -> Option<TraceContext> {
        let context = TraceContext { trace_id, span_id, sampled: flags & 1 == 1 };
        (trace_id != [0; 16] && span_id != [0; 8]).then_some(context)
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (span, flags) = (u64::from_be_bytes(self.span_id), u8::from(self.sampled));
        write!(f, "00-{}-{span:016x}-{flags:02x}", self.trace_id_hex())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-00f067aa0ba902b7-01";

    #[test]
    fn both_forms_keep_the_ids() {
        let context = TraceContext::parse(PARENT).unwrap();
        assert_eq!((context.trace_id[0], context.span_id[7], context.sampled), (0x0a, 0xb7, true));
        assert_eq!(context.to_string(), PARENT);
        assert_eq!(TraceContext::decode(&context.encode()), Some(context));
        assert_eq!(TraceContext::parse(&format!("01{}-more", &PARENT[2..])), Some(context));
        assert!(!TraceContext::parse(&PARENT.replace("-01", "-02")).unwrap().sampled);
    }

    #[test]
    fn a_malformed_context_is_ignored() {
        for text in [
            String::new(),
            PARENT.to_uppercase(),
            format!("{PARENT}-more"),
            format!("ff{}", &PARENT[2..]),
            PARENT.replace("-0a", "-+a"),
            PARENT.replace("00f067aa0ba902b7", "0000000000000000"),
        ] {
            assert_eq!(TraceContext::parse(&text), None, "{text}");
        }
        for bytes in [&[][..], &[1; 24][..], &[1; 26][..], &[0; 25][..]] {
            assert_eq!(TraceContext::decode(bytes), None);
        }
    }
}
