//! Encodes and decodes the messages of all gRPC services. Unlike tonic's own codec, it allocates
//! little for a small call, and only once for a large message.

use std::marker::PhantomData;

use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, EncodeBuf};
use tonic_prost::ProstDecoder;

/// First size of a call's two buffers. tonic's 8 KiB take whole pages from the allocator, and a key
/// that outlives its call keeps them.
const BUFFER_BYTES: usize = 1 << 10;
/// Bytes from which a stream's ready messages are sent without more of them; tonic's default.
const YIELD_BYTES: usize = 32 << 10;

/// The protobuf codec of a call that sends `T` and receives `U`.
pub struct Codec<T, U>(PhantomData<(T, U)>);

/// The sending half of a [`Codec`].
pub struct Encoder<T>(PhantomData<T>);

impl<T, U> Default for Codec<T, U> {
    fn default() -> Self {
        Codec(PhantomData)
    }
}

impl<T: Message + 'static, U: Message + Default + 'static> tonic::codec::Codec for Codec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = Encoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Encoder<T> {
        Encoder(PhantomData)
    }

    fn decoder(&mut self) -> ProstDecoder<U> {
        ProstDecoder::new(BufferSettings::new(BUFFER_BYTES, YIELD_BYTES))
    }
}

impl<T: Message> tonic::codec::Encoder for Encoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(message.encoded_len());
        // `encode` would compute the length again.
        message.encode_raw(buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, YIELD_BYTES)
    }
}
