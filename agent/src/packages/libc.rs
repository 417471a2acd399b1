//! Whether this machine's C library is new enough for a package.
//!
//! The loader refuses a binary that was built for a newer one. With the new version installed it would be too late to
//! find that out: there is no rollback after its first start.

use std::{
    collections::BTreeMap,
    fs::File,
    io::Read,
    path::{Path, PathBuf},
};

use crate::{
    files::{BLOCK, open_file},
    packages::{BINARY, StagedPackage, TOP},
    process::launch::{leading_number, read_dynstr, required_glibc_minor},
};

/// The usual paths of the C library.
pub(super) const PLACES: [&str; 4] = [
    "/lib64/libc.so.6",
    "/lib/x86_64-linux-gnu/libc.so.6",
    "/lib/aarch64-linux-gnu/libc.so.6",
    "/usr/lib/libc.so.6",
];

/// The text in the library that precedes its minor version.
const SAYS: &[u8] = b"release version 2.";

/// An upper bound on the digits of the minor version.
const DIGITS_MAX: usize = 8;

/// Names the file of a package that needs a newer C library than this machine has: the binary, or a library next to it
/// that it loads. `None` if there is none, or if that cannot be determined.
pub fn libc_incompatibility(staged: &StagedPackage) -> Option<String> {
    let has = PLACES.iter().find_map(|place| read_minor_version(File::open(place).ok()?))?;
    let all = staged.entries.iter().filter_map(|entry| entry.relative_path());
    let beside = all.filter(|path| path.parent() == Some(Path::new(TOP)));
    let named = |path: PathBuf| Some((path.file_name()?.to_str()?.to_owned(), path));
    let mut beside: BTreeMap<String, PathBuf> = beside.filter_map(named).collect();
    let mut loaded = vec![BINARY.to_owned()];
    let mut newest: Option<(u32, PathBuf)> = None;
    while let Some(name) = loaded.pop() {
        let Some(path) = beside.remove(&name) else { continue };
        let Ok(mut file) = open_file(&staged.root.join(&path)) else { continue };
        let names = read_dynstr(&mut file).unwrap_or_default();
        newest = newest.max(required_glibc_minor(&names).map(|needed| (needed, path)));
        let words = names.split(|byte| *byte == 0).flat_map(std::str::from_utf8);
        loaded.extend(words.filter(|word| word.contains(".so")).map(str::to_owned));
    }
    let (needed, path) = newest?;
    let path = path.display();
    (needed > has).then(|| {
        format!(
            "`{path}` of the package needs the C library 2.{needed}, and this machine has 2.{has}"
        )
    })
}

/// Reads the minor version from the library, in blocks. It has megabytes, which the allocator would retain if it were
/// read at once.
pub(super) fn read_minor_version(mut library: impl Read) -> Option<u32> {
    let mut window = Vec::new();
    loop {
        let count = library.by_ref().take(BLOCK as u64).read_to_end(&mut window).ok()?;
        let at = window.windows(SAYS.len()).position(|words| words == SAYS);
        let rest = at.and_then(|at| window.get(at + SAYS.len()..));
        match rest {
            Some(rest) if count == 0 || rest.len() >= DIGITS_MAX => return leading_number(rest),
            None if count == 0 => return None,
            // The text or the number may continue in the next block.
            Some(_) | None => {
                drop(window.drain(..window.len().saturating_sub(SAYS.len() + DIGITS_MAX)));
            }
        }
    }
}
