//! The version of a node, appended to its binary.
//!
//! One compiled binary stands in for every version: behind the program's own bytes come a JSON text,
//! its length as four bytes (little endian) and a magic word. Loaders ignore what follows the
//! sections they know, so the program still runs, and its bytes, size and hash differ by version as
//! they would in reality. A node reads its own trailer through `/proc/self/exe`, which names the right
//! inode even after an upgrade has replaced the file under the running process.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use crate::version::Version;

/// Last bytes of a binary that has a trailer.
const MAGIC: &[u8; 8] = b"SIvTRL1\n";

/// No honest trailer is longer; more means that the bytes are something else.
const MAX_JSON: u32 = 4096;

/// What a binary knows about itself.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Trailer {
    /// Version, such as `2.00.8.12`.
    pub version: String,
    /// Release date as `version()` prints it, such as `2023.01.10`.
    pub date: String,
    /// Words behind the date in `version()` (`JIT`, `ABI`) and wishes for tests; mostly empty.
    #[serde(default)]
    pub flags: Vec<String>,
}

/// Why a trailer could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("read the version trailer of `{path}`")]
    Io {
        /// The file.
        path: String,
        /// The operating system's words.
        #[source]
        source: io::Error,
    },
    #[error("the version trailer of `{path}` is damaged: {reason}")]
    Damaged {
        /// The file.
        path: String,
        /// What is wrong with it.
        reason: String,
    },
}

impl Trailer {
    /// The trailer's bytes, to be written behind a binary.
    pub fn to_bytes(&self) -> Vec<u8> {
        let json = serde_json::to_vec(self).expect("strings always serialise");
        let length = u32::try_from(json.len()).expect("versions and flags are short");
        let mut bytes = json;
        bytes.extend_from_slice(&length.to_le_bytes());
        bytes.extend_from_slice(MAGIC);
        bytes
    }

    /// The answer of `version()`: newer servers name platform and processor, with the variant behind the
    /// platform.
    pub fn version_line(&self) -> String {
        let variant = self.flags.iter().find(|flag| matches!(flag.as_str(), "JIT" | "ABI"));
        let said = format!("{} {}", self.version, self.date);
        let names_platform = self.version.parse::<Version>().is_ok_and(|it| it.names_platform());
        match (names_platform, variant) {
            (true, Some(variant)) => format!("{said} LINUX_{variant} x86_64"),
            (true, None) => format!("{said} LINUX x86_64"),
            (false, Some(variant)) => format!("{said} {variant}"),
            (false, None) => said,
        }
    }
}

/// Reads the trailer of the running program; `None` where it has none (straight from the compiler).
pub fn read_own() -> Result<Option<Trailer>, Error> {
    read(Path::new("/proc/self/exe"))
}

/// Reads the trailer of a binary; `None` where it has none.
pub fn read(path: &Path) -> Result<Option<Trailer>, Error> {
    let name = || path.display().to_string();
    let io_error = |source| Error::Io { path: name(), source };
    let mut file = File::open(path).map_err(io_error)?;
    let size = file.metadata().map_err(io_error)?.len();
    if size < 12 {
        return Ok(None);
    }
    let mut tail = [0_u8; 12];
    file.seek(SeekFrom::Start(size - 12)).map_err(io_error)?;
    file.read_exact(&mut tail).map_err(io_error)?;
    let [a, b, c, d, magic @ ..] = tail;
    if magic != *MAGIC {
        return Ok(None);
    }
    let damaged = |reason: String| Error::Damaged { path: name(), reason };
    let length = u32::from_le_bytes([a, b, c, d]);
    if length > MAX_JSON || u64::from(length) + 12 > size {
        return Err(damaged(format!("its length {length} cannot be")));
    }
    file.seek(SeekFrom::Start(size - 12 - u64::from(length))).map_err(io_error)?;
    let mut json = Vec::new();
    file.take(u64::from(length)).read_to_end(&mut json).map_err(io_error)?;
    serde_json::from_slice(&json).map(Some).map_err(|error| damaged(error.to_string()))
}

/// Number of bytes of a binary without its trailer, so that one can be put in place of another.
pub fn program_length(bytes: &[u8]) -> usize {
    let Some((rest, magic)) = bytes.split_last_chunk::<8>() else {
        return bytes.len();
    };
    let Some((rest, length)) = rest.split_last_chunk::<4>() else {
        return bytes.len();
    };
    if magic != MAGIC {
        return bytes.len();
    }
    usize::try_from(u32::from_le_bytes(*length))
        .ok()
        .and_then(|length| rest.len().checked_sub(length))
        .unwrap_or(bytes.len())
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn trailer(version: &str) -> Trailer {
        Trailer { version: version.into(), date: "2023.01.10".into(), flags: vec!["JIT".into()] }
    }

    fn scratch(bytes: &[u8]) -> tempfile::TempPath {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(bytes).unwrap();
        file.into_temp_path()
    }

    #[test]
    fn a_trailer_round_trips() {
        let mut bytes = b"program".to_vec();
        bytes.extend(trailer("2.00.8.12").to_bytes());
        assert_eq!(program_length(&bytes), 7);
        let path = scratch(&bytes);
        let read_back = read(&path).unwrap().unwrap();
        assert_eq!(read_back, trailer("2.00.8.12"));
        assert_eq!(read_back.version_line(), "2.00.8.12 2023.01.10 JIT");
    }

    #[test]
    fn newer_servers_name_their_platform() {
        let line = |version: &str, flags: &[&str]| {
            let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
            Trailer { flags, ..trailer(version) }.version_line()
        };
        assert_eq!(line("3.00.2.1", &[]), "3.00.2.1 2023.01.10 LINUX x86_64");
        assert_eq!(line("3.00.2.1", &["JIT"]), "3.00.2.1 2023.01.10 LINUX_JIT x86_64");
    }

    #[test]
    fn a_missing_trailer_is_distinguished_from_a_damaged_one() {
        for bytes in [&b""[..], b"short", b"a program without any trailer"] {
            let path = scratch(bytes);
            assert_eq!(read(&path).unwrap(), None);
            assert_eq!(program_length(bytes), bytes.len());
        }
        let mut bytes = b"xx{}".to_vec();
        bytes.extend(2_u32.to_le_bytes());
        bytes.extend(MAGIC);
        let path = scratch(&bytes);
        assert!(matches!(read(&path), Err(Error::Damaged { .. })));
        assert_eq!(read_own().unwrap(), None);
    }
}
