//! What the host agent of a later patch release may send that this build does not know.

use grayfin_proto::v1::{Document, FromHost, ToHost};
use prost::Message;
use serde_json::{Map, Value, json};
use tonic::{
    Status,
    codec::{Codec, EncodeBuf, Encoder},
};
use tonic_prost::ProstCodec;

/// What a newer one might add.
const ADDED: &str = "moon_phase";

/// Fields 1000 (two bytes) and 1001 (a number), as protobuf writes them.
const UNKNOWN: [u8; 8] = [0xc2, 0x3e, 2, b'h', b'i', 0xc8, 0x3e, 7];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// This build's.
    Same,
    /// A newer build's: the same wire version, more fields, codes and kinds of messages.
    Newer,
    /// A build's whose documents this one cannot read.
    Beyond,
}

impl Dialect {
    /// The version that its hello reports.
    pub fn version(self) -> &'static str {
        match self {
            Self::Same => "0.1.0",
            Self::Newer | Self::Beyond => "7.3.0-beta.1",
        }
    }

    /// A code that it gives.
    pub fn code(self) -> &'static str {
        if self == Self::Newer { "GF0699" } else { "GF0603" }
    }

    /// Writes a document.
    pub fn wrap<T: serde::Serialize>(self, value: &T) -> Document {
        if self == Self::Same {
            return grayfin_proto::wire::documents::to_document(value);
        }
        let mut value = serde_json::to_value(value).unwrap();
        match self {
            Self::Same | Self::Beyond => {}
            Self::Newer => {
                // Not into every object: some are one choice of several.
                for_each_object(&mut value, &|object| {
                    if ["alias", "ledger_id", "sha256", "purpose"]
                        .iter()
                        .any(|k| object.contains_key(*k))
                    {
                        object.insert(ADDED.to_owned(), json!({ "phase": ["full", 3] }));
                    }
                });
                value[ADDED] = json!("new");
            }
        }
        let is_beyond = self == Self::Beyond;
        let schema = if is_beyond { grayfin_types::SCHEMA + 1 } else { grayfin_types::SCHEMA };
        Document { schema, json: serde_json::to_vec(&value).unwrap() }
    }

    /// Writes a message.
    fn encode(self, message: &FromHost) -> Vec<u8> {
        let bytes = message.encode_to_vec();
        if self != Self::Newer {
            return bytes;
        }
        // One field, whose number fits into a byte: its content grows, and so does the whole.
        let Some((key, mut rest)) = bytes.split_first() else { return UNKNOWN.to_vec() };
        let length = prost::decode_length_delimiter(&mut rest).unwrap();
        assert_eq!(length, rest.len(), "one message in the envelope");
        let mut grown = vec![*key];
        prost::encode_length_delimiter(length + UNKNOWN.len(), &mut grown).unwrap();
        grown.extend_from_slice(rest);
        grown.extend_from_slice(&UNKNOWN);
        grown.extend_from_slice(&UNKNOWN);
        grown
    }
}

fn for_each_object(value: &mut Value, act: &dyn Fn(&mut Map<String, Value>)) {
    match value {
        Value::Object(object) => {
            act(object);
            object.values_mut().for_each(|inner| for_each_object(inner, act));
        }
        Value::Array(all) => all.iter_mut().for_each(|inner| for_each_object(inner, act)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Writes a host agent's messages in its dialect.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DialectCodec(pub(crate) Dialect);

impl Codec for DialectCodec {
    type Encode = FromHost;
    type Decode = ToHost;
    type Encoder = Self;
    type Decoder = <ProstCodec<FromHost, ToHost> as Codec>::Decoder;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<FromHost, ToHost>::default().decoder()
    }
}

impl Encoder for DialectCodec {
    type Item = FromHost;
    type Error = Status;

    fn encode(&mut self, item: FromHost, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        prost::bytes::BufMut::put_slice(buffer, &self.0.encode(&item));
        Ok(())
    }
}
