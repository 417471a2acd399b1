//! Protobuf with small buffers. A stream holds two of them for its lifetime, and each host agent
//! has two streams: at tonic's default size they would be a third of the coordinator's memory per
//! host agent.

use std::marker::PhantomData;

use prost::Message;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::ProstCodec;

/// The initial size of a buffer; it grows for a larger message.
const FIRST_BYTES: usize = 256;

/// Messages that are ready are batched up to this size. A stream keeps the buffer of its largest
/// batch, which for a watcher is the rollout's history.
const TOGETHER_BYTES: usize = 2 << 10;

/// A prost codec with small buffers, which encodes `T` and decodes `U`.
#[derive(Debug)]
pub struct SmallBufferCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for SmallBufferCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T: Message + 'static, U: Message + Default + 'static> Codec for SmallBufferCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = <ProstCodec<T, U> as Codec>::Encoder;
    type Decoder = <ProstCodec<T, U> as Codec>::Decoder;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<T, U>::raw_encoder(BufferSettings::new(FIRST_BYTES, TOGETHER_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<T, U>::raw_decoder(BufferSettings::new(FIRST_BYTES, TOGETHER_BYTES))
    }
}
