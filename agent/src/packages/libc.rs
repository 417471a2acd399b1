//! Whether the loader can start a package's executable: its libraries are whole, and this machine's
//! C library is new enough.
//!
//! With the new version installed it would be too late to find that out: the host is down by then.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{Read, Seek},
    path::{Path, PathBuf},
};

use crate::{
    files::{BLOCK, PathExt, open_file},
    packages::{
        BINARY, StagedPackage, TOP,
        plugins::{PLUGINS, plugin_libraries},
    },
    process::launch::{
        is_complete, leading_number, read_dynstr, read_machine, required_glibc_minor,
    },
};

/// The usual paths of the C library.
pub(super) const PLACES: [&str; 4] = [
    "/lib64/libc.so.6",
    "/lib/x86_64-linux-gnu/libc.so.6",
    "/lib/aarch64-linux-gnu/libc.so.6",
    "/usr/lib/libc.so.6",
];

/// The text in the library that precedes its minor version.
const VERSION_MARKER: &[u8] = b"release version 2.";

/// An upper bound on the digits of the minor version.
const DIGITS_MAX: usize = 8;

/// Names the file of a package that needs a newer C library than this machine has: the binary, or a
/// library next to it that it loads. `None` if there is none, or if that cannot be determined.
pub fn libc_incompatibility(staged: &StagedPackage) -> Option<String> {
    newer_libc_needed(loaded_files(staged, Path::new(TOP), BINARY))
}

/// Names the file that needs the newest glibc, if this machine's is older. Each of `files` is a
/// path with its ELF dynamic string table.
fn newer_libc_needed(files: Vec<(PathBuf, Vec<u8>)>) -> Option<String> {
    let installed_minor =
        PLACES.iter().find_map(|path| read_minor_version(File::open(path).ok()?))?;
    let files = files.into_iter();
    let requirements =
        files.filter_map(|(path, dynstr)| Some((required_glibc_minor(&dynstr)?, path)));
    let (required_minor, path) = requirements.max()?;
    let path = path.display();
    (required_minor > installed_minor).then(|| {
        format!(
            "`{path}` of the package needs the C library 2.{required_minor}, and this machine has \
             2.{installed_minor}"
        )
    })
}

/// Names a library of a package that its executable needs and that cannot be loaded, with the
/// cause.
pub fn unloadable_library(staged: &StagedPackage, server_dir: &Path) -> Option<String> {
    let machine = read_machine(&mut open_file(&staged.root.join(TOP).join(BINARY)).ok()?)?;
    loaded_files(staged, Path::new(TOP), BINARY).into_iter().skip(1).find_map(|(path, _)| {
        let file = staged.root.join(&path);
        let why = match (open_file(&file), file.link_target()) {
            (Ok(mut file), _) => why_unloadable(&mut file, machine)?,
            // A dangling link is a fault only if the installation lacks its target too.
            (Err(_), Ok(target)) if !server_dir.join(&target).is_regular_file() => {
                format!("it is a link to `{}`, which is missing", target.display())
            }
            (Err(_), _) => return None,
        };
        Some(format!("the executable needs `{}` of the package, but {why}", path.display()))
    })
}

/// The directories of the plugins whose libraries this machine cannot load, each with the cause.
pub fn unloadable_plugins(staged: &StagedPackage) -> Vec<(String, String)> {
    let root = Path::new(TOP).join(PLUGINS);
    let machine = open_file(&staged.root.join(TOP).join(BINARY))
        .ok()
        .and_then(|mut it| read_machine(&mut it));

    let paths = staged.entries.iter().filter_map(|entry| entry.relative_path());
    let plugin_dirs = paths.filter(|dir| dir.parent() == Some(&root));
    plugin_dirs
        .filter_map(|dir| {
            let why = why_plugin_unloadable(staged, &dir, machine)?;
            Some((dir.file_name()?.to_string_lossy().into_owned(), why))
        })
        .collect()
}

/// Why the plugin in `dir` cannot be loaded. `machine` is the ELF machine type of the server.
fn why_plugin_unloadable(
    staged: &StagedPackage,
    dir: &Path,
    machine: Option<u16>,
) -> Option<String> {
    let libraries = plugin_libraries(&staged.root.join(dir));
    let files: Vec<_> = libraries.iter().flat_map(|it| loaded_files(staged, dir, it)).collect();
    let damage = files.iter().find_map(|(path, _)| describe_damage(staged, path, machine));
    damage.or_else(|| newer_libc_needed(files))
}

/// Says what is wrong with a library. `None` if it is sound, or cannot be judged.
fn describe_damage(staged: &StagedPackage, path: &Path, machine: Option<u16>) -> Option<String> {
    let mut file = open_file(&staged.root.join(path)).ok()?;
    // Skip files without an ELF header.
    read_machine(&mut file)?;
    Some(format!("`{}`: {}", path.display(), why_unloadable(&mut file, machine?)?))
}

/// Says why a library cannot be loaded on the ELF machine type `machine`; `None` if it looks fine.
fn why_unloadable(file: &mut File, machine: u16) -> Option<String> {
    match read_machine(file) {
        Some(actual) if actual != machine => Some("it is for another processor".to_owned()),
        Some(_) => (!is_complete(file)).then(|| "it is cut short".to_owned()),
        None => {
            let mut text = String::new();
            drop(file.rewind().and_then(|()| file.take(256).read_to_string(&mut text)));
            let is_library_name =
                text.contains(".so") && text.trim().chars().all(|it| it.is_ascii_graphic());
            Some(if is_library_name {
                format!("it is a link to `{}` that became a text file", text.trim())
            } else {
                "it is no ELF file".to_owned()
            })
        }
    }
}

/// The file `first`, then the libraries next to it that it loads, each with its dynamic string
/// table.
fn loaded_files(staged: &StagedPackage, dir: &Path, first: &str) -> Vec<(PathBuf, Vec<u8>)> {
    let paths = staged.entries.iter().filter_map(|entry| entry.relative_path());
    let siblings = paths.filter(|path| path.parent() == Some(dir));
    let with_name = |path: PathBuf| Some((path.file_name()?.to_str()?.to_owned(), path));
    let mut siblings: BTreeMap<String, PathBuf> = siblings.filter_map(with_name).collect();

    let mut pending_names = vec![first.to_owned()];
    let mut files = Vec::new();
    while let Some(name) = pending_names.pop() {
        let Some(path) = siblings.remove(&name) else { continue };
        let file = open_file(&staged.root.join(&path)).ok();
        let dynstr = file.and_then(|mut file| read_dynstr(&mut file)).unwrap_or_default();
        let strings = dynstr.split(|byte| *byte == 0).flat_map(std::str::from_utf8);
        pending_names.extend(strings.filter(|string| string.contains(".so")).map(str::to_owned));
        files.push((path, dynstr));
    }
    files
}

/// Reads the minor version from the library, in blocks. It has megabytes, which the allocator would
/// retain if it were read at once.
pub(super) fn read_minor_version(mut library: impl Read) -> Option<u32> {
    let mut window = Vec::new();
    loop {
        let count = library.by_ref().take(BLOCK as u64).read_to_end(&mut window).ok()?;
        let marker_index = memchr::memmem::find(&window, VERSION_MARKER);
        let rest = marker_index.and_then(|index| window.get(index + VERSION_MARKER.len()..));
        match rest {
            Some(rest) if count == 0 || rest.len() >= DIGITS_MAX => return leading_number(rest),
            None if count == 0 => return None,
            // The text or the number may continue in the next block.
            Some(_) | None => {
                drop(
                    window.drain(..window.len().saturating_sub(VERSION_MARKER.len() + DIGITS_MAX)),
                );
            }
        }
    }
}
