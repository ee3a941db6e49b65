//! The gRPC codec of tonic with smaller initial buffers, and the pieces in which streams carry large data.
//!
//! tonic allocates 8 KiB for each direction at each end of a call. Thousands of agents keep a stream open that is
//! mostly idle. Buffers grow for larger messages, and a receiving one shrinks again.

use std::marker::PhantomData;

use bytes::{Buf as _, Bytes};
use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};
use tonic_prost::ProstCodec;

/// Initial size of a buffer, in bytes.
const BEGIN: usize = 512;
/// Encoded bytes after which a buffer is handed on; tonic's default.
const HAND_ON: usize = 32 * 1024;

#[derive(Clone, Debug)]
pub struct SmallBufferCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for SmallBufferCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

fn settings() -> BufferSettings {
    BufferSettings::new(BEGIN, HAND_ON)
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
            large: None,
            message: PhantomData,
        }
    }
}

/// Holds the bytes of a large message until tonic has filled their buffer and taken a small one. Otherwise it would keep the buffer.
#[derive(Debug)]
pub struct ShrinkingDecoder<U> {
    large: Option<Bytes>,
    message: PhantomData<U>,
}

impl<U: Message + Default> Decoder for ShrinkingDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let bytes = buffer.copy_to_bytes(buffer.remaining());
        let held = self.large.take().filter(|held| !held.is_unique());
        self.large = (bytes.len() >= HAND_ON).then(|| bytes.clone()).or(held);

        U::decode(bytes)
            .map(Some)
            .map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        settings()
    }
}

/// How many bytes one message carries.
const PIECE: usize = 256 * 1024;

/// Splits an artifact or other large data into the pieces that messages carry, in order.
pub fn pieces(data: &Bytes) -> impl Iterator<Item = Bytes> + use<> {
    pieces_of(PIECE, data.clone())
}

pub fn pieces_of(size: usize, data: Bytes) -> impl Iterator<Item = Bytes> {
    (0..data.len())
        .step_by(size)
        .map(move |at| data.slice(at..data.len().min(at + size)))
}
