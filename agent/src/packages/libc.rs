//! Whether this machine's C library is new enough for a package.
//!
//! The loader refuses a program that was made for a newer one. With the new version installed it would be too late to
//! find that out: from its first start no way leads back.

use std::{
    collections::BTreeMap,
    fs::File,
    io::Read,
    path::{Path, PathBuf},
};

use crate::{
    files::{BLOCK, open_file},
    packages::{BINARY, StagedPackage, TOP},
    process::launch::{c_library_in, leading_number, names_of},
};

/// Where systems keep it.
pub(super) const PLACES: [&str; 4] = [
    "/lib64/libc.so.6",
    "/lib/x86_64-linux-gnu/libc.so.6",
    "/lib/aarch64-linux-gnu/libc.so.6",
    "/usr/lib/libc.so.6",
];

/// What stands in it before the second number of its version.
const SAYS: &[u8] = b"release version 2.";

/// That number is shorter.
const DIGITS_MAX: usize = 8;

/// Says what of a package needs a newer C library than this machine has: the program, or a library beside it that is
/// loaded with it. None if nothing does, or if that cannot be told.
pub fn too_old_for(staged: &StagedPackage) -> Option<String> {
    let has = PLACES.iter().find_map(|place| version_of(File::open(place).ok()?))?;
    let all = staged.entries.iter().filter_map(|entry| entry.relative());
    let beside = all.filter(|path| path.parent() == Some(Path::new(TOP)));
    let named = |path: PathBuf| Some((path.file_name()?.to_str()?.to_owned(), path));
    let mut beside: BTreeMap<String, PathBuf> = beside.filter_map(named).collect();
    let mut loaded = vec![BINARY.to_owned()];
    let mut newest: Option<(u32, PathBuf)> = None;
    while let Some(name) = loaded.pop() {
        let Some(path) = beside.remove(&name) else { continue };
        let Ok(mut file) = open_file(&staged.root.join(&path)) else { continue };
        let names = names_of(&mut file).unwrap_or_default();
        newest = newest.max(c_library_in(&names).map(|needed| (needed, path)));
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

/// Reads the second number of its version from the library. It has megabytes, which the allocator would keep if it
/// were read at once.
pub(super) fn version_of(mut library: impl Read) -> Option<u32> {
    let mut window = Vec::new();
    loop {
        let count = library.by_ref().take(BLOCK as u64).read_to_end(&mut window).ok()?;
        let at = window.windows(SAYS.len()).position(|words| words == SAYS);
        let rest = at.and_then(|at| window.get(at + SAYS.len()..));
        match rest {
            Some(rest) if count == 0 || rest.len() >= DIGITS_MAX => return leading_number(rest),
            None if count == 0 => return None,
            // The words or the number may go on in the next piece.
            Some(_) | None => {
                drop(window.drain(..window.len().saturating_sub(SAYS.len() + DIGITS_MAX)));
            }
        }
    }
}
