//! Typed JSON inside gRPC messages, with its size limits; and decoding of text in any encoding.

mod encoding;
mod file;

use grayfin_types::reason::{HasReasons, Reason};
use serde::{Serialize, de::DeserializeOwned};

pub(crate) use self::encoding::guess_encoding;
pub use self::{
    encoding::{DecodedText, decode},
    file::{FILE_MAX, read_file, read_limited, read_text_file, toml_hint},
};
use crate::v1::Document;

/// Why a document could not be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "a `{what}` document has schema {found}, this build reads up to {known}: upgrade this side"
    )]
    Newer {
        /// The document type.
        what: &'static str,
        /// Its schema.
        found: u32,
        /// The newest schema that this build reads.
        known: u32,
    },
    #[error("a `{0}` document is missing")]
    Missing(&'static str),
    /// A request has a key that this build would not act on.
    #[error(
        "a `{what}` document has the unknown key `{key}`: correct it, or upgrade the coordinators"
    )]
    UnknownKey {
        /// The document type.
        what: &'static str,
        /// The path of the key, with dots.
        key: String,
    },
    #[error("a `{what}` document is malformed")]
    Malformed {
        /// The document type.
        what: &'static str,
        /// Where and why.
        #[source]
        source: serde_json::Error,
    },
}

/// Serializes a value. Never panics: our types have no maps with non-string keys.
pub fn to_document<T: Serialize>(value: &T) -> Document {
    Document {
        schema: grayfin_types::SCHEMA,
        json: serde_json::to_vec(value).expect("plain data types always serialise"),
    }
}

/// Serializes a value, and adds to each of its reasons the placeholder values of the reason's
/// texts.
pub fn to_document_with_facts<T: Serialize + HasReasons>(mut value: T) -> Document {
    value.reasons_mut().into_iter().for_each(add_facts);
    to_document(&value)
}

/// The same for a value that was read from `json`. All but the facts stays as it is there.
pub fn stored_document_with_facts<T: HasReasons>(mut value: T, json: &str) -> Document {
    let encode =
        |reason: &Reason| serde_json::to_string(reason).expect("plain data types always serialise");
    let (mut head, mut tail) = (String::new(), json);
    for reason in value.reasons_mut() {
        let Some((before, after)) = tail.split_once(&encode(reason)) else { continue };
        add_facts(reason);
        head.extend([before, &encode(reason)]);
        tail = after;
    }
    Document { schema: grayfin_types::SCHEMA, json: (head + tail).into_bytes() }
}

fn add_facts(reason: &mut Reason) {
    let facts = grayfin_language::placeholder_values([reason.evidence.as_str(), &reason.remedy]);
    let facts = facts.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned()));
    reason.facts = Some(facts.collect());
}

/// Deserializes a required document.
pub fn read<T: DeserializeOwned>(
    type_name: &'static str,
    document: Option<&Document>,
) -> Result<T, Error> {
    let document = document.ok_or(Error::Missing(type_name))?;
    let known = grayfin_types::SCHEMA;
    if document.schema > known {
        return Err(Error::Newer { what: type_name, found: document.schema, known });
    }
    serde_json::from_slice(&document.json)
        .map_err(|source| Error::Malformed { what: type_name, source })
}

/// Deserializes a request. An unknown key is refused: its sender expects it to have an effect, as
/// with `dry_run`.
pub fn read_request<T: DeserializeOwned>(
    type_name: &'static str,
    document: Option<&Document>,
) -> Result<T, Error> {
    let mut unknown_key = None;
    let json: serde_json::Value = read(type_name, document)?;
    let request = serde_ignored::deserialize(json, |path| {
        unknown_key.get_or_insert_with(|| {
            grayfin_types::text::truncate_foreign(&path.to_string()).to_string()
        });
    });
    match unknown_key {
        // Reported first, because a misspelt key is also a missing one.
        Some(key) => Err(Error::UnknownKey { what: type_name, key }),
        None => request.map_err(|source| Error::Malformed { what: type_name, source }),
    }
}

/// The maximum size of a request, in bytes. Settings of thousands of clusters fit, and so does any
/// plan's request.
pub const REQUEST_MAX: usize = 1 << 20;

/// The chunk size of an operator's package upload, in bytes. On a slow link a larger chunk would
/// delay the pings behind it, and the connection would be dropped.
pub const PIECE_SENT: usize = 256 << 10;

/// The size of a request on the wire, in bytes.
pub fn encoded_size(request: &impl prost::Message) -> usize {
    request.encoded_len()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `# 控制节点` and a setting.
    const SAID: &str = "# 控制节点\r\nmode=controller\r\n";

    fn utf16(to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        SAID.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn a_text_is_the_same_whatever_it_was_saved_in() {
        let gbk = [&b"# \xbf\xd8\xd6\xc6\xbd\xda\xb5\xe3"[..], b"\r\nmode=controller\r\n"].concat();
        let (little, big) = (utf16(u16::to_le_bytes), utf16(u16::to_be_bytes));
        for (name, bytes, guessed) in [
            ("UTF-8", SAID.as_bytes().to_vec(), false),
            ("UTF-8 with a mark", [b"\xef\xbb\xbf", SAID.as_bytes()].concat(), false),
            ("UTF-16 LE", [b"\xff\xfe", &little[..]].concat(), false),
            ("UTF-16 BE", [b"\xfe\xff", &big[..]].concat(), false),
            ("GBK", gbk, true),
        ] {
            assert_eq!(decode(&bytes), DecodedText { text: SAID.to_owned(), guessed }, "{name}");
        }
        assert_eq!(decode(b""), DecodedText::default());
        assert_eq!(decode(b"a=1\rb=2\r").with_line_feeds().text, "a=1\nb=2\n");
        for word in ["是", "行情", "生产环境", "# 数据节点", "dir=/数据/一楼"] {
            assert_eq!(decode(&encoding_rs::GBK.encode(word).0).text, word);
        }
    }
}
