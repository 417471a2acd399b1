//! Reads a whole package to check that it is intact and matches its name.
//!
//! There is no documented way to get the version from the vendor's binary without starting a node,
//! so until step `join` the version is only *claimed* by the file name. The package's content can
//! refute the claim:
//!
//! - Most plugins name their version. The vendor ships a few with an older number, so one that lags
//!   behind proves nothing. One of a later release refutes the claim, and so do plugins that are
//!   all older.
//! - The binary is searched for strings that look like a version. If the claimed one is absent,
//!   while the plugins of that release agree on another version of four numbers that is present,
//!   the claim is refuted.
//!
//! Nothing here proves the claim: `join` does, by querying every node.

use std::{collections::BTreeSet, io::BufRead as _, path::Path};

use grayfin_types::{
    DdbVersion,
    packages::{Platform, PluginArchiveName},
};
use object::elf::{EM_AARCH64, EM_LOONGARCH, EM_X86_64};

use crate::{
    packages::{
        Archive, ArchiveEntry, BINARY, DESCRIPTION_BYTES, EntryKind, INIT_SCRIPT, InvalidPackage,
        Plugin, can_be_description, elf, plugin::is_library,
    },
    wire::documents,
};

/// How much of the executable is kept for its headers.
const ELF_HEAD: usize = 4096;

/// The maximum number of version-like strings collected from one binary; more mean nothing.
const TEXTS_MAX: usize = 1000;

/// The longest text that can be a version: four numbers of four digits.
const TEXT_BYTES_MAX: usize = 19;

impl Archive {
    /// Returns the size of `server/` unpacked.
    pub fn unpacked_bytes(&self) -> u64 {
        self.entries().iter().map(|entry| entry.bytes).sum()
    }

    /// Reads every file, and compares the content with the platform and the version in the
    /// package's name. `advance` gets the size of each chunk, and may abort. Returns the
    /// bundled plugins.
    pub fn inspect<E: From<InvalidPackage>>(
        &mut self,
        platform: Platform,
        claimed: &DdbVersion,
        advance: &mut dyn FnMut(u64) -> Result<(), E>,
    ) -> Result<Vec<Plugin>, E> {
        for entry in &self.outside_entries().to_vec() {
            self.read(entry, &mut |bytes| advance(bytes.len() as u64))?;
        }

        let mut hints = PackageHints::default();
        for entry in self.entries().to_vec().iter().filter(|it| it.kind == EntryKind::File) {
            let mut scanner = (entry.path == Path::new(BINARY)).then(VersionScanner::default);
            let mut text = Vec::new();
            let mut head = Vec::new();
            let wants_text = entry.path.starts_with("plugins") && can_be_description(&entry.path);
            self.read(entry, &mut |bytes| {
                if let Some(scanner) = &mut scanner {
                    scanner.push(bytes);
                    head.extend(bytes.iter().take(ELF_HEAD.saturating_sub(head.len())));
                }
                if wants_text && (text.len() as u64) < DESCRIPTION_BYTES {
                    text.extend_from_slice(bytes);
                }
                advance(bytes.len() as u64)
            })?;

            if scanner.is_some()
                && let Some(why) = architecture_mismatch(&head, platform)
                    .or_else(|| executable_damage(&head, entry.bytes))
            {
                return Err(InvalidPackage::unusable(self.path(), why).into());
            }
            let dir = entry.path.parent().and_then(|dir| dir.iter().nth(1));
            hints.plugins.extend(
                Plugin::parse(&documents::decode(&text).text).map(|it| it.named_after(dir)),
            );
            if let Some(scanner) = scanner {
                hints.texts = scanner.finish();
            }
        }

        let is_init_script = |it: &&ArchiveEntry| it.path == Path::new(INIT_SCRIPT);
        if self.entries().iter().find(is_init_script).is_none_or(|it| it.bytes == 0) {
            let why = format!(
                "its `{INIT_SCRIPT}` is missing or empty, and no node starts without it. Use the \
                 vendor's zip as it came"
            );
            return Err(InvalidPackage::unusable(self.path(), why).into());
        }

        if let Some(evidence) = hints.refute_version(claimed) {
            let path = self.path().to_path_buf();
            let claimed = claimed.clone();
            return Err(InvalidPackage::WrongVersion { path, claimed, evidence }.into());
        }
        Ok(hints.plugins)
    }

    /// Reads every file of a plugin archive, and compares the content with the platform and the
    /// release in the archive's name. `advance` gets the size of each chunk, and may abort.
    pub fn inspect_plugin<E: From<InvalidPackage>>(
        &mut self,
        name: &PluginArchiveName,
        advance: &mut dyn FnMut(u64) -> Result<(), E>,
    ) -> Result<(), E> {
        let path = self.path().to_path_buf();
        let refuse = |why: String| Err(InvalidPackage::unusable(&path, why).into());

        let mut plugins = Vec::new();
        let mut has_library = false;
        for entry in self.entries().to_vec().iter().filter(|it| it.kind == EntryKind::File) {
            let mut head = Vec::new();
            self.read(entry, &mut |bytes| {
                if (head.len() as u64) < DESCRIPTION_BYTES {
                    head.extend_from_slice(bytes);
                }
                advance(bytes.len() as u64)
            })?;

            let is_top_level = entry.path.parent() == Some(Path::new(""));
            if !is_top_level {
                continue;
            }
            if can_be_description(&entry.path) {
                plugins.extend(Plugin::parse(&documents::decode(&head).text));
            } else if is_library(&entry.path.to_string_lossy()) {
                has_library = true;
                if architecture_mismatch(&head, name.platform).is_some() {
                    let file = entry.path.display();
                    return refuse(format!("`{file}` is for another processor than its name says"));
                }
            }
        }

        if let Some(evidence) = refute_plugin_release(&plugins, name) {
            let claimed = name.server.clone();
            return Err(InvalidPackage::WrongVersion { path, claimed, evidence }.into());
        }

        if has_library {
            Ok(())
        } else {
            refuse("it has no library beside its description".to_owned())
        }
    }
}

/// Explains why a plugin archive with these descriptions is not for the release in its name.
fn refute_plugin_release(plugins: &[Plugin], name: &PluginArchiveName) -> Option<String> {
    let has_archive_name = |it: &&Plugin| it.name.eq_ignore_ascii_case(&name.plugin);
    // Fall back to the first description, because names may differ: the description of
    // `amdQuote401` says `amdQuote`, and that of `awss3` says `aws`.
    let plugin = plugins.iter().find(has_archive_name).or_else(|| plugins.first())?;
    if plugin.release()? == name.server.release() {
        return None;
    }
    let version = plugin.version.as_deref().unwrap_or_default();
    Some(format!("its plugin `{}` is for {version}", plugin.name))
}

/// An error message if this ELF header is not for the platform in the package's name.
fn architecture_mismatch(head: &[u8], platform: Platform) -> Option<String> {
    let actual = elf::machine(head)?;
    let name = |machine| match machine {
        EM_X86_64 => "x86-64",
        EM_AARCH64 => "ARM64",
        EM_LOONGARCH => "LoongArch",
        _ => "other",
    };
    let expected = match platform {
        Platform::Linux64 => EM_X86_64,
        Platform::Arm64 => EM_AARCH64,
    };
    (actual != expected).then(|| {
        format!(
            "its executable is for {} processors, and its name stands for {}: get the vendor's \
             `{}` package, and do not rename it",
            name(actual),
            name(expected),
            platform.name()
        )
    })
}

/// An error message unless a file of `size` bytes that begins with `head` is a whole executable.
fn executable_damage(head: &[u8], size: u64) -> Option<String> {
    let why = match elf::declared_size(head) {
        Some(declared) if declared <= size => return None,
        Some(declared) => format!("its executable is cut short: it has {size} of {declared} bytes"),
        None if size == 0 => "its executable is empty".to_owned(),
        None => "its executable is no program for Linux".to_owned(),
    };
    Some(format!("{why}. Use the vendor's zip as it came"))
}

/// The plugins and version strings found in a package.
#[derive(Debug, Default)]
struct PackageHints {
    plugins: Vec<Plugin>,
    /// Texts in the binary that look like a version.
    texts: BTreeSet<String>,
}

impl PackageHints {
    /// Explains why the package cannot have the version that its name claims; `None` if nothing
    /// contradicts it.
    fn refute_version(&self, claimed: &DdbVersion) -> Option<String> {
        let newest = self.plugins.iter().max_by_key(|plugin| plugin.release())?;
        let (release, version) = (newest.release()?, newest.version.as_ref()?);
        if release != claimed.release() {
            let texts = self.texts.iter().filter_map(|text| text.parse::<DdbVersion>().ok());
            let binary_releases: BTreeSet<[u16; 3]> = texts.map(|text| text.release()).collect();
            // An older plugin is no contradiction if the binary names the claimed release, and not
            // the plugin's.
            let is_lagging = release < claimed.release()
                && binary_releases.contains(&claimed.release())
                && !binary_releases.contains(&release);
            return (!is_lagging).then(|| format!("its plugin `{}` is for {version}", newest.name));
        }

        self.refute_patch(claimed)
    }

    /// Explains why a package of the claimed release has another patch. That is so only if all
    /// plugins of this release and the version strings in the binary (`texts`) agree on it.
    fn refute_patch(&self, claimed: &DdbVersion) -> Option<String> {
        let release = claimed.release();
        let current = self.plugins.iter().filter(|plugin| plugin.release() == Some(release));
        let versions: Vec<DdbVersion> =
            current.filter_map(|plugin| plugin.version.as_ref()?.parse().ok()).collect();
        // In a server's version string the variant follows the date; it is not part of the number.
        let claimed = version_number(claimed);
        let numbers: BTreeSet<String> = versions.iter().map(version_number).collect();
        let other = numbers.first().filter(|it| numbers.len() == 1 && **it != claimed)?;
        let names_patch = other.split('.').count() == 4;
        let binary_agrees = self.texts.contains(other) && !self.texts.contains(&claimed);
        let count = versions.len();
        (names_patch && binary_agrees).then(|| {
            format!(
                "its binary holds `{other}` and not `{claimed}`, and its {count} plugins are for \
                 {other}"
            )
        })
    }
}

/// A version without its variant.
fn version_number(version: &DdbVersion) -> String {
    let text = version.to_string();
    text.split('_').next().unwrap_or_default().to_owned()
}

/// Finds version-like strings in a stream of chunks.
///
/// It skips from dot to dot: binaries have hundreds of megabytes, and few of their bytes are dots
/// between digits.
#[derive(Debug, Default)]
struct VersionScanner {
    versions: BTreeSet<String>,
    /// The tail of the previous chunks, long enough for any string that spans a chunk boundary.
    window: Vec<u8>,
    /// Bytes before the window have been dropped.
    has_dropped_bytes: bool,
}

/// More than the longest text with a byte on either side.
const CARRY: usize = 2 * TEXT_BYTES_MAX + 2;

impl VersionScanner {
    fn push(&mut self, bytes: &[u8]) {
        self.window.extend_from_slice(bytes);
        self.scan(false);
        let surplus = self.window.len().saturating_sub(CARRY);
        self.has_dropped_bytes |= surplus > 0;
        self.window.drain(..surplus);
    }

    fn finish(mut self) -> BTreeSet<String> {
        self.scan(true);
        self.versions
    }

    fn scan(&mut self, at_end: bool) {
        let mut offset = 0;
        loop {
            let mut rest = self.window.get(offset..).unwrap_or_default();
            // Reading up to a byte is the quickest search that the standard library has.
            let Ok(count) = rest.skip_until(b'.') else { return };
            offset += count;
            if count == 0 || self.window.get(offset.saturating_sub(1)) != Some(&b'.') {
                return;
            }
            offset = self.scan_around_dot(offset - 1, at_end).max(offset);
        }
    }

    /// Records the digits and dots around the dot at `point`, if they form a version. Returns where
    /// they end. `at_end` says that no more input follows.
    fn scan_around_dot(&mut self, point: usize, at_end: bool) -> usize {
        let is_version_byte = |b: &u8| b.is_ascii_digit() || *b == b'.';
        let (left, right) = self.window.split_at(point);
        let before =
            left.iter().rev().take(TEXT_BYTES_MAX + 1).take_while(|b| is_version_byte(b)).count();
        let after =
            right.iter().take(TEXT_BYTES_MAX + 1).take_while(|b| is_version_byte(b)).count();
        let (begin, end) = (point - before, point + after);
        let is_truncated =
            (begin == 0 && self.has_dropped_bytes) || (end == self.window.len() && !at_end);

        let is_candidate = !is_truncated && before + after <= TEXT_BYTES_MAX;
        let text = self.window.get(begin..end).filter(|_| is_candidate);
        // A date parses as a version too. Requiring a first number below 100 excludes years.
        if let Some(text) = text.and_then(|bytes| std::str::from_utf8(bytes).ok())
            && self.versions.len() < TEXTS_MAX
            && text.parse::<DdbVersion>().is_ok_and(|version| version.release()[0] < 100)
        {
            self.versions.insert(text.to_owned());
        }
        end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_package_version_is_refuted_only_by_contradicting_hints() {
        let claimed = "2.00.8.12".parse().unwrap();
        let plugin = |version: &&str| Plugin {
            name: "zip".to_owned(),
            version: Some((*version).to_owned()),
        };
        let refuted = |plugins: &[&str], texts: &[&str]| {
            let hints = PackageHints {
                plugins: plugins.iter().map(plugin).collect(),
                texts: texts.iter().map(|t| (*t).to_owned()).collect(),
            };
            hints.refute_version(&claimed).is_some()
        };
        assert!(refuted(&["2.00.9.4"], &["2.00.8.12"]), "a plugin of a later release");
        assert!(
            refuted(&["2.00.8", "2.00.9"], &[]),
            "a later package with a plugin that lags behind"
        );
        assert!(refuted(&["2.00.6", "2.00.7"], &[]), "no plugin matches");
        assert!(refuted(&["2.00.7"], &["2.00.7.4", "2.00.8.12"]), "the binary does not clear it");
        assert!(refuted(&["2.00.8.10"], &["2.00.8.10"]), "binary and plugins agree on another one");
        let fine: [(&[&str], &[&str]); 8] = [
            (&["2.00.7", "2.00.8.12"], &[]),
            (&["2.00.7"], &["2.00.8.12"]),
            (&[], &[]),
            (&[], &["2.00.8.10"]),
            (&["2.00.8"], &[]),
            (&["2.00.8.10"], &[]),
            (&["2.00.8.10"], &["2.00.8.10", "2.00.8.12"]),
            (&["2.00.8.10", "2.00.8.11"], &["2.00.8.10"]),
        ];
        for (plugins, texts) in fine {
            assert!(!refuted(plugins, texts), "{plugins:?} {texts:?}");
        }
        let texts = ["2.00.8.10", "2.00.8.12"].map(str::to_owned).into();
        let plugins = vec![plugin(&"2.00.8.10")];
        let jit = "2.00.8.12_JIT".parse().unwrap();
        assert_eq!(
            PackageHints { plugins, texts }.refute_version(&jit),
            None,
            "the number has no variant"
        );
    }

    #[test]
    fn texts_are_found_across_pieces_and_only_whole() {
        let bytes = b"\x00 2.00.8.12 2023.01.10 1.2.3 12.00.8.4.5.6.7 \"3.00.0\" 1.30.23.1";
        for size in 1..bytes.len() {
            let mut search = VersionScanner::default();
            bytes.chunks(size).for_each(|piece| search.push(piece));
            let found: Vec<String> = search.finish().into_iter().collect();
            assert_eq!(found, ["1.30.23.1", "2.00.8.12", "3.00.0"], "pieces of {size}");
        }
    }

    #[test]
    fn a_program_must_be_for_the_platform_of_its_name() {
        let program =
            |machine: u8| [&b"\x7fELF\x02\x01\x01"[..], &[0; 11], &[machine], &[0; 45]].concat();
        assert_eq!(architecture_mismatch(&program(183), Platform::Arm64), None);
        let why = architecture_mismatch(&program(62), Platform::Arm64).unwrap();
        assert!(why.contains("`ARM64` package"), "{why}");
    }
}
