//! The gRPC codec of tonic with smaller initial buffers, and the pieces in which streams carry large data.
//!
//! tonic allocates 8 KiB for each direction at each end of a call. Thousands of agents keep a stream open that is
//! mostly idle. Buffers grow when larger messages are sent.

use std::marker::PhantomData;

use bytes::Bytes;
use prost::Message;
use tonic::codec::{BufferSettings, Codec};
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
    type Decoder = <ProstCodec<T, U> as Codec>::Decoder;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<T, U>::raw_encoder(settings())
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<T, U>::raw_decoder(settings())
    }
}

/// How many bytes one message carries.
const PIECE: usize = 256 * 1024;

/// Splits an artifact or other large data into the pieces that messages carry, in order.
pub fn pieces(data: &Bytes) -> impl Iterator<Item = Bytes> {
    (0..data.len()).step_by(PIECE).map(|at| data.slice(at..data.len().min(at + PIECE)))
}
