//! The gRPC codec of tonic with smaller initial buffers, and the pieces in which streams carry
//! large data.
//!
//! tonic allocates 8 KiB for each direction at each end of a call. Thousands of agents keep a
//! stream open that is mostly idle. Buffers grow for larger messages, and a receiving one shrinks
//! again.

use std::marker::PhantomData;

use bytes::{Buf as _, Bytes};
use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};
use tonic_prost::ProstCodec;

/// Initial size of a buffer, in bytes.
const INITIAL_BUFFER_BYTES: usize = 512;
/// Encoded bytes after which a buffer is handed on; tonic's default.
const YIELD_THRESHOLD_BYTES: usize = 32 * 1024;

#[derive(Clone, Debug)]
pub struct SmallBufferCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for SmallBufferCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

pub(crate) fn settings() -> BufferSettings {
    BufferSettings::new(INITIAL_BUFFER_BYTES, YIELD_THRESHOLD_BYTES)
}

impl<T, U> Codec for SmallBufferCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = <ProstCodec<T, U> as Codec>::Encoder;
    type Decoder = ShrinkingDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<T, U>::raw_encoder(settings())
    }

    fn decoder(&mut self) -> Self::Decoder {
        ShrinkingDecoder {
            large_message: None,
            message: PhantomData,
        }
    }
}

/// A decoder that makes tonic give up a buffer that grew for a large message.
///
/// tonic reuses its buffer unless something else refers to it. So the decoder holds on to a large
/// message until tonic has filled that buffer and allocated a small one.
#[derive(Debug)]
pub struct ShrinkingDecoder<U> {
    large_message: Option<Bytes>,
    message: PhantomData<U>,
}

impl<U: Message + Default> Decoder for ShrinkingDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let bytes = buffer.copy_to_bytes(buffer.remaining());
        if bytes.len() >= YIELD_THRESHOLD_BYTES {
            self.large_message = Some(bytes.clone());
        } else if self.large_message.as_ref().is_some_and(Bytes::is_unique) {
            // tonic has moved on to another buffer, so this frees the large one.
            self.large_message = None;
        }

        decode(bytes).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        settings()
    }
}

pub(crate) fn decode<T: Message + Default>(bytes: Bytes) -> Result<T, Status> {
    T::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

/// How many bytes one message carries.
const CHUNK_BYTES: usize = 256 * 1024;

/// Splits an artifact or other large data into the pieces that messages carry, in order.
pub fn chunks(data: &Bytes) -> impl Iterator<Item = Bytes> + use<> {
    chunks_of(CHUNK_BYTES, data.clone())
}

pub fn chunks_of(size: usize, data: Bytes) -> impl Iterator<Item = Bytes> {
    (0..data.len())
        .step_by(size)
        .map(move |start| data.slice(start..data.len().min(start + size)))
}
