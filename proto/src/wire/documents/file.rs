//! The one reader of files that people give us: configurations, fleet files, calendars,
//! credentials, tokens and certificates.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use grayfin_types::text::format_bytes;

use crate::wire::documents::decode;

/// A larger file is the wrong one: `cluster.nodes` of 10,000 nodes has half a MiB.
pub const FILE_MAX: u64 = 8 << 20;

/// Reads an open file of at most `bytes_max` bytes. A larger one is refused by its size; a pipe,
/// once it has given more.
pub fn read_limited(file: File, bytes_max: u64) -> io::Result<Vec<u8>> {
    let too_large = || {
        let why = format!("it has more than {}: is it the right file?", format_bytes(bytes_max));
        io::Error::new(io::ErrorKind::FileTooLarge, why)
    };
    if file.metadata()?.len() > bytes_max {
        return Err(too_large());
    }

    let mut bytes = Vec::new();
    let length = file.take(bytes_max.saturating_add(1)).read_to_end(&mut bytes)?;
    if length as u64 > bytes_max { Err(too_large()) } else { Ok(bytes) }
}

/// Reads a file of at most [`FILE_MAX`] bytes.
pub fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    read_limited(File::open(path)?, FILE_MAX)
}

/// Reads such a file as text, in whichever encoding an editor has saved it.
pub fn read_text_file(path: &Path) -> io::Result<String> {
    read_file(path).map(|bytes| decode(&bytes).with_line_feeds().text)
}

/// Names the likely cause of a TOML parser's message about a line, to append to it; empty if none
/// is known.
pub fn toml_hint(message: &str, text: &str, line: usize) -> String {
    let source_line = text.lines().nth(line.saturating_sub(1)).unwrap_or_default().trim();
    let is_table = source_line.starts_with('[') && !source_line.starts_with("[[");
    if is_table && message.contains("expected a sequence") {
        return "; there may be several of these, so write the name in double brackets, `[[…]]`"
            .to_owned();
    }
    grayfin_types::text::line_lookalike_hint(text, line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_beyond_the_limit_is_refused_and_so_is_one_without_an_end() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(FILE_MAX).unwrap();
        assert_eq!(read_file(file.path()).unwrap().len() as u64, FILE_MAX);
        file.as_file().set_len(1 << 30).unwrap();
        for path in [file.path(), Path::new("/dev/zero")] {
            assert!(read_file(path).unwrap_err().to_string().contains("more than 8.0 MiB"));
        }
    }
}
