//! Tests the codec against tonic's own.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use coracle_proto::codec::Codec;
use coracle_proto::v1::PutRequest;
use tonic::codec::{Codec as _, EncodeBody, Streaming};
use tonic::codegen::tokio_stream;
use tonic_prost::ProstCodec;

#[test]
fn a_stream_of_small_and_large_messages_passes_between_both_codecs() {
    let put = |bytes| PutRequest { value: vec![7; bytes].into(), ..Default::default() };
    let messages = [0, 1, 1_016, 1_017, 9_000, 1 << 20, 3].map(put);
    let source = || tokio_stream::iter(messages.clone().map(Ok));
    let mut ours = Codec::<PutRequest, PutRequest>::default();
    let mut theirs = ProstCodec::<PutRequest, PutRequest>::default();
    let from_ours = EncodeBody::new_client(ours.encoder(), source(), None, None);
    let from_theirs = EncodeBody::new_client(theirs.encoder(), source(), None, None);
    for mut stream in [
        Streaming::new_request(theirs.decoder(), from_ours, None, None),
        Streaming::new_request(ours.decoder(), from_theirs, None, None),
    ] {
        let mut next = || match pin!(stream.message()).poll(&mut Context::from_waker(Waker::noop()))
        {
            Poll::Ready(message) => message.expect("a valid message"),
            Poll::Pending => panic!("the source is always ready"),
        };
        assert!(std::iter::from_fn(&mut next).eq(messages.clone()));
    }
}
