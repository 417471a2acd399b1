//! The one place that turns bytes into text.
//!
//! Files, logs and answers come from editors and terminals on Linux and Windows. Most of the
//! database's users have UTF-8 or GBK.

use chardetng::{EncodingDetector, Iso2022JpDetection, Utf8Detection};
use encoding_rs::{Encoding, UTF_8};

/// A file's text, and whether its encoding was guessed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DecodedText {
    /// Its text, without a byte-order mark.
    pub text: String,
    /// Non-ASCII characters may be wrong: nothing in the file states its encoding.
    pub guessed: bool,
}

/// A byte-order mark outranks the guess.
pub fn decode(bytes: &[u8]) -> DecodedText {
    let (text, encoding, has_errors) = guess_encoding(bytes).decode(bytes);
    DecodedText {
        text: text.into_owned(),
        guessed: has_errors || encoding.output_encoding() != UTF_8,
    }
}

pub(crate) fn guess_encoding(bytes: &[u8]) -> &'static Encoding {
    let mut detector = EncodingDetector::new(Iso2022JpDetection::Deny);
    detector.feed(bytes, true);
    // Without this hint, most short words in GBK are taken for another encoding.
    detector.guess(Some(b"cn"), Utf8Detection::Allow)
}

impl DecodedText {
    /// With the line ends of Excel for Mac, a file would be a single line.
    #[must_use]
    pub fn with_line_feeds(self) -> Self {
        if self.text.contains('\n') {
            self
        } else {
            Self { text: self.text.replace('\r', "\n"), ..self }
        }
    }
}
