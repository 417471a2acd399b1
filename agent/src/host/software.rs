//! Compares the software that a process runs with the files that its next start would load.
//!
//! That is the executable and the libraries beside it. Those of the system and of plugins write no
//! metadata.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
};

use grayfin_proto::packages::elf::read_library_names;
use grayfin_types::host::ProcessIdentity;
use procfs_core::{
    FromRead,
    process::{MMPermissions, MMapPath, MemoryMap, MemoryMaps},
};

use crate::{
    config::Installation,
    host::started_ms,
    process::{self, DELETED, installation::HELD, proc_path},
};

/// Where the system keeps its own libraries.
pub(crate) const SYSTEM_LIBRARY_DIRS: [&str; 4] = ["/lib/", "/lib64/", "/usr/lib/", "/usr/lib64/"];

const BLOCK_BYTES: usize = 1 << 16;

/// Identifies a file, so that a cached result is not used for another one.
pub(crate) type FileId = (u64, u64, u64, i64, i64);

pub(crate) fn file_id(path: &Path) -> io::Result<FileId> {
    let metadata = fs::metadata(path)?;
    Ok((metadata.dev(), metadata.ino(), metadata.size(), metadata.mtime(), metadata.mtime_nsec()))
}

/// The executable and the libraries of an installation, by name, with links resolved.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct InstalledFiles {
    executable: String,
    server_dir: PathBuf,
    files: BTreeMap<String, (PathBuf, FileId)>,
}

impl InstalledFiles {
    /// Lists the shared libraries and the executable, even if the interlock has moved it to `HELD`.
    pub(crate) fn list(installation: &Installation) -> Self {
        let server_dir = &installation.server_dir;
        let executable = &installation.executable;
        let resolve = |path: PathBuf| {
            let real_path = path.canonicalize().ok().filter(|it| it.is_file())?;
            file_id(&real_path).ok().map(|id| (real_path, id))
        };

        let entries = fs::read_dir(server_dir).into_iter().flatten().flatten();
        let names = entries.filter_map(|it| it.file_name().into_string().ok());
        let mut files: BTreeMap<_, _> = names
            .filter(|name| name.contains(".so"))
            .filter_map(|name| resolve(server_dir.join(&name)).map(|file| (name, file)))
            .collect();

        let interlocked_executable = || {
            let path = server_dir.join(HELD).join(executable);
            resolve(fs::read_link(&path).map_or(path, |target| server_dir.join(target)))
        };
        let executable_file =
            resolve(installation.executable_path()).or_else(interlocked_executable);
        files.extend(executable_file.map(|file| (executable.clone(), file)));
        Self { executable: executable.clone(), server_dir: server_dir.clone(), files }
    }

    pub(crate) fn get(&self, name: &str) -> Option<&(PathBuf, FileId)> {
        self.files.get(name)
    }

    /// For each file that a process has loaded, whether the installed file has the same content.
    /// A file that cannot be compared counts as different. Empty if the process has exited.
    /// Reads only files that were replaced.
    pub(crate) fn compare(&self, process: &ProcessIdentity) -> BTreeMap<String, bool> {
        let running_executable = proc_path(process.pid, "exe");
        let is_same = self.get(&self.executable).is_some_and(|(path, id)| {
            file_id(&running_executable).is_ok_and(|it| it == *id)
                || is_same_file(&running_executable, path).unwrap_or(false)
        });
        let mut is_same_by_name = BTreeMap::from([(self.executable.clone(), is_same)]);
        let mappings = library_mappings(process.pid);
        let linked_names = LazyCell::new(|| self.linked_names(process, &mappings));

        for (name, (path, _)) in &self.files {
            if mappings.contains_key(path) {
                is_same_by_name.insert(name.clone(), true);
            } else if let Some((_, segments)) =
                mappings.iter().find(|(mapped, _)| self.was_at(mapped, name, process))
            {
                let is_same = is_same_library(process.pid, segments, path).unwrap_or(false);
                *is_same_by_name.entry(name.clone()).or_insert(true) &= is_same;
            } else if self.is_newer_than(name, process) && linked_names.contains(name) {
                let is_same = self.compare_renamed(name, process, &mappings, &linked_names);
                is_same_by_name.extend(is_same.map(|is_same| (name.clone(), is_same)));
            }
        }
        if process::has_exited(process) { BTreeMap::new() } else { is_same_by_name }
    }

    pub(crate) fn replaced_under(&self, process: &ProcessIdentity) -> BTreeSet<String> {
        self.compare(process).into_iter().filter(|(_, is_same)| !is_same).map(|it| it.0).collect()
    }

    /// Whether a mapped file is the one that had this name: it was deleted, or moved aside as in
    /// `libx.so.bak`.
    fn was_at(&self, mapped: &Path, name: &str, process: &ProcessIdentity) -> bool {
        let deleted_path = mapped.to_str().and_then(|it| it.strip_suffix(DELETED)).map(Path::new);
        deleted_path.is_some_and(|it| self.get(name).is_some_and(|(path, _)| path == it))
            || mapped.file_name().is_some_and(|it| it.to_string_lossy().starts_with(name))
                && may_be_own(mapped)
                && self.is_newer_than(name, process)
    }

    fn is_newer_than(&self, name: &str, process: &ProcessIdentity) -> bool {
        let changed_ms = fs::symlink_metadata(self.server_dir.join(name))
            .map(|it| it.ctime().saturating_mul(1_000).saturating_add(it.ctime_nsec() / 1_000_000));
        changed_ms.ok() > started_ms(process)
    }

    /// The installed libraries that a loaded file names: as a dependency, or as its own name.
    fn linked_names(&self, process: &ProcessIdentity, mappings: &Mappings) -> BTreeSet<String> {
        let libraries = mappings.keys().filter(|it| may_be_own(it)).cloned();
        let files = libraries.chain([proc_path(process.pid, "exe")]);

        let names = files.filter_map(|path| read_library_names(File::open(path).ok()?)).flatten();
        names.filter(|it| *it != self.executable && self.files.contains_key(it)).collect()
    }

    /// Whether the process has mapped the content of the library `name` under another file name,
    /// such as `libx_old.so` or `.nfs0001`. `None` if the library was loaded from elsewhere, or no
    /// mapped file is a candidate.
    fn compare_renamed(
        &self,
        name: &str,
        process: &ProcessIdentity,
        mappings: &Mappings,
        linked_names: &BTreeSet<String>,
    ) -> Option<bool> {
        let mut mapped_names = mappings.keys().filter_map(|it| it.file_name());
        let is_loaded_from_elsewhere =
            mapped_names.any(|it| it.to_string_lossy().starts_with(name));
        if is_loaded_from_elsewhere {
            return None;
        }

        let is_linked = |mapped: &Path| {
            linked_names.iter().filter_map(|it| self.get(it)).any(|(path, _)| path == mapped)
        };
        let (path, _) = self.get(name)?;
        let renamed =
            mappings.iter().filter(|(mapped, _)| may_be_own(mapped) && !is_linked(mapped));
        renamed
            .map(|(_, segments)| is_same_library(process.pid, segments, path).unwrap_or(false))
            .max()
    }
}

/// Whether a mapped file is neither the system's nor a plugin's.
fn may_be_own(mapped: &Path) -> bool {
    !SYSTEM_LIBRARY_DIRS.iter().any(|dir| mapped.starts_with(dir))
        && !mapped.iter().any(|part| part == "plugins")
}

type Mappings = BTreeMap<PathBuf, Vec<MemoryMap>>;

/// The files with code that a process has mapped, whatever their names are now, without its
/// executable.
fn library_mappings(pid: u32) -> Mappings {
    let bytes = fs::read(proc_path(pid, "maps")).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let mut mappings = Mappings::new();
    for line in text.lines().filter(|line| line.contains('/')) {
        for mapping in MemoryMaps::from_read(line.as_bytes()).into_iter().flatten() {
            if let MMapPath::Path(path) = &mapping.pathname {
                mappings.entry(path.clone()).or_default().push(mapping);
            }
        }
    }

    let executable = fs::read_link(proc_path(pid, "exe")).unwrap_or_default();
    mappings.retain(|path, segments| {
        *path != executable && segments.iter().any(|it| it.perms.contains(MMPermissions::EXECUTE))
    });
    mappings
}

/// Opening a mapped file needs `CAP_SYS_ADMIN`. Without it, the header and the code are compared in
/// memory.
fn is_same_library(pid: u32, mappings: &[MemoryMap], path: &Path) -> io::Result<bool> {
    let (start, end) = mappings.first().ok_or(io::ErrorKind::NotFound)?.address;
    let mapped = proc_path(pid, "map_files").join(format!("{start:x}-{end:x}"));
    is_same_file(&mapped, path).or_else(|_| is_same_in_memory(pid, mappings, path))
}

/// Compares the header and code segments in a process's memory with a file.
fn is_same_in_memory(pid: u32, mappings: &[MemoryMap], path: &Path) -> io::Result<bool> {
    let memory = File::open(proc_path(pid, "mem"))?;
    let file = File::open(path)?;
    let size = file.metadata()?.len();
    for mapping in
        mappings.iter().filter(|it| it.offset == 0 || it.perms.contains(MMPermissions::EXECUTE))
    {
        let (start, end) = mapping.address;
        let length = (end - start).min(size.saturating_sub(mapping.offset));
        if length == 0 || !is_same_range((&memory, start), (&file, mapping.offset), length)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn is_same_file(first: &Path, second: &Path) -> io::Result<bool> {
    let (first, second) = (File::open(first)?, File::open(second)?);
    let length = first.metadata()?.len();
    Ok(length == second.metadata()?.len() && is_same_range((&first, 0), (&second, 0), length)?)
}

fn is_same_range(first: (&File, u64), second: (&File, u64), length: u64) -> io::Result<bool> {
    for position in (0..length).step_by(BLOCK_BYTES) {
        let size = usize::try_from(length - position).map_or(BLOCK_BYTES, |it| it.min(BLOCK_BYTES));
        let read = |(file, offset): (&File, u64)| {
            let mut block = vec![0; size];
            file.read_exact_at(&mut block, offset + position).map(|()| block)
        };
        if read(first)? != read(second)? {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::{
        io::Read,
        process::{Command, Stdio},
    };

    use super::*;

    #[test]
    fn only_a_loaded_file_with_other_content_counts_as_replaced() {
        let patch = "cp libown.so new && printf x | dd of=new bs=1 seek=9 conv=notrunc status=none";
        let own = library_mappings(std::process::id());
        let library = own.keys().find(|it| it.to_string_lossy().contains("libgcc_s")).unwrap();
        for (change, expected) in [
            ("touch libown.so $PROGRAM".to_owned(), ""),
            (
                "cp libown.so new && mv new libown.so && cp $PROGRAM new && mv new $PROGRAM"
                    .to_owned(),
                "",
            ),
            ("echo x > libunused.so && echo x > libc.so".to_owned(), ""),
            (format!("mkdir {HELD} && mv $PROGRAM {HELD}"), ""),
            (format!("{patch} && mv new libown.so"), "libown.so"),
            (format!("{patch} && mv libown.so libown.so.bak && mv new libown.so"), "libown.so"),
            (format!("{patch} && mv libown.so libown_old.so && mv new libown.so"), "libown.so"),
            (format!("{patch} && mv libown.so libown.bak && mv new libown.so"), "libown.so"),
            (format!("{patch} && mv libown.so .nfs0001 && mv new libown.so"), "libown.so"),
            (
                format!("{patch} && mkdir old && mv libown.so old/x && mv new libown.so"),
                "libown.so",
            ),
            ("mv libown.so libown_old.so && cp libown_old.so libown.so".to_owned(), ""),
            (
                "mv libown.so .nfs0001 && cp .nfs0001 libown.so && echo x > libunused.so"
                    .to_owned(),
                "",
            ),
            ("chmod 755 libown.so && echo x > libunused.so".to_owned(), ""),
            (format!("{patch} && mv new libown_next.so"), ""),
            ("mv $PROGRAM old && cp old $PROGRAM && echo >> $PROGRAM".to_owned(), "testnode"),
            ("rm $PROGRAM".to_owned(), "testnode"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let (server_dir, executable) = (dir.path().to_owned(), "testnode".to_owned());
            let installation =
                Installation { server_dir, executable, ..crate::testing::installation(dir.path()) };
            let shell = |script: &str| {
                let mut command = Command::new("sh");
                command.args(["-c", script]).current_dir(&dir);
                command.env("PROGRAM", "testnode").env("LIBRARY", library);
                command
            };
            // The copy gets its file's name as its SONAME.
            let start = "cp /bin/bash $PROGRAM && LC_ALL=C sed \
                         's/libgcc_s.so.1/libown.so\\x00\\x00\\x00\\x00/' $LIBRARY > libown.so && \
                         export LD_PRELOAD=$PWD/libown.so && exec ./$PROGRAM -c 'echo; read'";
            let mut child =
                shell(start).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
            let library = dir.path().canonicalize().unwrap().join("libown.so");
            let mappings = library_mappings(child.id()).remove(&library).unwrap();

            assert!(shell(&change).status().unwrap().success());
            let process = process::identify(child.id()).unwrap().unwrap();
            let replaced = InstalledFiles::list(&installation).replaced_under(&process);
            let is_same = is_same_in_memory(child.id(), &mappings, &library).unwrap();
            child.wait().unwrap();
            assert_eq!(String::from_iter(replaced), expected, "{change}");
            assert_eq!(is_same, expected != "libown.so", "{change}");
        }
    }
}
