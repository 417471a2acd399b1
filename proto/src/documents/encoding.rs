//! The one place that decodes hand-written text files.
//!
//! Configuration files, scripts and plugin descriptions come from editors on Linux and Windows. A
//! byte-order mark gives their encoding. Without one they are UTF-8 or, if the bytes are not valid
//! UTF-8, GBK, which most of the database's users write their comments in.

use encoding_rs::{Encoding, GB18030, UTF_16BE, UTF_16LE};

/// A file's text, and whether its encoding was guessed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DecodedText {
    /// Its text, without a byte-order mark.
    pub text: String,
    /// Non-ASCII characters may be wrong: nothing in the file states its encoding.
    pub guessed: bool,
}

/// Decodes the bytes of a file.
pub fn decode(bytes: &[u8]) -> DecodedText {
    let mut decoded = detect_and_decode(bytes);
    // With classic Mac line endings the file would be a single line.
    if !decoded.text.contains('\n') {
        decoded.text = decoded.text.replace('\r', "\n");
    }
    decoded
}

/// A few Chinese characters in GBK may also be valid UTF-8, and then read as a jumble of Latin and
/// Cyrillic signs. Returns the Chinese reading of such a text.
pub fn misread_gbk(text: &str) -> Option<String> {
    let is_jumble = !text.is_empty() && text.chars().all(|it| it.len_utf8() == 2);
    let (chinese, has_errors) = GB18030.decode_without_bom_handling(text.as_bytes());
    // GB2312, the common characters, has both bytes above 0xa0.
    let is_common = text.bytes().all(|byte| byte > 0xa0);
    (is_jumble && is_common && !has_errors).then(|| chinese.into_owned())
}

fn detect_and_decode(bytes: &[u8]) -> DecodedText {
    let from_bom = Encoding::for_bom(bytes);
    let sniff = || sniff_utf16(bytes).map(|encoding| (encoding, 0));
    if let Some((encoding, bom_length)) = from_bom.or_else(sniff) {
        let bytes = bytes.get(bom_length..).unwrap_or_default();
        let (text, has_errors) = encoding.decode_without_bom_handling(bytes);
        return DecodedText { text: text.into_owned(), guessed: has_errors };
    }

    match std::str::from_utf8(bytes) {
        Ok(text) => DecodedText { text: text.to_owned(), guessed: false },
        // Assume GB18030, a superset of the Chinese encoding GBK.
        Err(_) => {
            let (text, _) = GB18030.decode_without_bom_handling(bytes);
            DecodedText { text: text.into_owned(), guessed: true }
        }
    }
}

/// Detects UTF-16 without a byte-order mark: keys and addresses are ASCII, so every other byte is
/// mostly zero.
fn sniff_utf16(bytes: &[u8]) -> Option<&'static Encoding> {
    let count_zeros =
        |first: usize| bytes.iter().skip(first).step_by(2).filter(|b| **b == 0).count();
    let (even, odd) = (count_zeros(0), count_zeros(1));
    let dominates =
        |count: usize, other_count: usize| count > bytes.len() / 8 + 1 && other_count <= count / 8;
    if dominates(odd, even) { Some(UTF_16LE) } else { dominates(even, odd).then_some(UTF_16BE) }
}
