//! Reads what glibc's dynamic loader prints when it traces a program instead of running it.

use std::{fmt, path::PathBuf};

/// A message names at most so many errors.
const NAMED_MAX: usize = 5;

/// Why a loader would refuse a program or a plugin. Causes come before what may follow from them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum LoadError {
    Truncated {
        file: String,
    },
    /// `why` is in the loader's words.
    Invalid {
        file: String,
        why: String,
    },
    LibraryMissing {
        library: String,
    },
    VersionMissing {
        library: String,
        version: SymbolVersion,
        file: String,
    },
    SymbolMissing {
        file: String,
        symbol: String,
    },
    Crash,
}

/// Such as `GLIBC_2.28`. The newest comes first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SymbolVersion {
    numbers: std::cmp::Reverse<Vec<u32>>,
    name: String,
}

impl SymbolVersion {
    fn new(name: &str) -> Self {
        let numbers = name.split(['_', '.']).filter_map(|it| it.parse().ok()).collect();
        Self { numbers: std::cmp::Reverse(numbers), name: name.to_owned() }
    }
}

impl LoadError {
    /// The file that is damaged, if that is the error.
    pub fn damaged_file(&self) -> Option<&str> {
        match self {
            Self::Truncated { file } | Self::Invalid { file, .. } => Some(file),
            Self::LibraryMissing { .. }
            | Self::VersionMissing { .. }
            | Self::SymbolMissing { .. }
            | Self::Crash => None,
        }
    }
}

/// What the loader refuses of one executable or plugin library.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadRefusal {
    /// Relative to the installation.
    pub file: String,
    /// All of one kind.
    pub errors: Vec<LoadError>,
}

impl LoadRefusal {
    /// Keeps the errors of the most basic kind, and of each library only the newest missing version.
    pub fn new(file: String, mut errors: Vec<LoadError>) -> Option<Self> {
        errors.sort();
        let kind = std::mem::discriminant(errors.first()?);
        errors.retain(|error| std::mem::discriminant(error) == kind);
        errors.dedup_by(|a, b| match (&*a, &*b) {
            (
                LoadError::VersionMissing { library: one, .. },
                LoadError::VersionMissing { library: other, .. },
            ) => one == other,
            _ => a == b,
        });
        errors.truncate(NAMED_MAX);
        Some(Self { file, errors })
    }

    fn describe(&self, error: &LoadError) -> String {
        match error {
            LoadError::Truncated { file } => format!("`{file}` is cut short"),
            LoadError::Invalid { file, why } => format!("the loader refuses `{file}` ({why})"),
            LoadError::LibraryMissing { library } => {
                let file = &self.file;
                format!("`{file}` needs `{library}`, which the loader does not find")
            }
            LoadError::VersionMissing { library, version, file } => {
                let version = &version.name;
                format!("`{file}` needs a newer `{library}`, with `{version}`")
            }
            LoadError::SymbolMissing { file, symbol } => {
                format!("`{file}` needs the symbol `{symbol}`, which no library has")
            }
            LoadError::Crash => {
                let file = &self.file;
                format!("the loader crashes on `{file}`")
            }
        }
    }
}

impl fmt::Display for LoadRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.errors.iter().map(|it| self.describe(it))).join("; "))
    }
}

/// The libraries that the loader has found, in its order.
pub fn parse_libraries(output: &str) -> Vec<PathBuf> {
    let parse_line = |line: &str| {
        let (names, _address) = line.strip_prefix('\t')?.rsplit_once(" (0x")?;
        let path = names.split_once(" => ").map_or(names, |(_, path)| path);
        path.starts_with('/').then(|| PathBuf::from(path))
    };
    output.lines().filter_map(parse_line).collect()
}

/// The errors that are fatal to the program, or to the preloaded library `plugin`. Warnings are skipped.
pub fn parse_errors(output: &str, plugin: Option<&str>) -> Vec<LoadError> {
    output.lines().filter_map(|line| parse_error(line, plugin)).collect()
}

fn parse_error(line: &str, plugin: Option<&str>) -> Option<LoadError> {
    if let Some(library) = line.strip_suffix(" => not found") {
        return Some(LoadError::LibraryMissing { library: library.trim().to_owned() });
    }

    if let Some((names, rest)) = line.split_once(": version `") {
        let (version, file) = rest.strip_suffix(')')?.split_once("' not found (required by ")?;
        let library = names.rsplit(": ").next()?.to_owned();
        let version = SymbolVersion::new(version);
        return Some(LoadError::VersionMissing { library, version, file: file.to_owned() });
    }

    // The second form is for a library that has the symbol's version, and not the symbol.
    let symbol = line.strip_prefix("undefined symbol: ").or_else(|| line.strip_prefix("symbol "));
    if let Some(rest) = symbol {
        let (symbol, file) = rest.strip_suffix(')')?.rsplit_once("\t(")?;
        let symbol = symbol.split([',', ' ']).next()?.to_owned();
        return Some(LoadError::SymbolMissing { file: file.to_owned(), symbol });
    }

    if let Some((_, rest)) = line.split_once(": error while loading shared libraries: ") {
        let (file, why) = rest.split_once(": ")?;
        return Some(LoadError::Invalid { file: file.to_owned(), why: why.to_owned() });
    }

    let (file, rest) = line.split_once("object '")?.1.split_once("' from LD_PRELOAD ")?;
    // glibc 2.17 gives no cause.
    let why = rest.split(['(', ')']).nth(1).unwrap_or("cannot be loaded");
    (Some(file) == plugin)
        .then(|| LoadError::Invalid { file: file.to_owned(), why: why.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(output: &str) -> Option<String> {
        let errors = parse_errors(output, Some("plugins/p/libP.so"));
        LoadRefusal::new("server".to_owned(), errors).map(|it| it.to_string())
    }

    #[test]
    fn warnings_refuse_nothing() {
        let output = "\
            server: libz.so.1: no version information available (required by server)\n\
            server: libz.so.1: weak version `ZLIB_9' not found (required by server)\n\
            ERROR: ld.so: object '/opt/libgone.so' from LD_PRELOAD cannot be preloaded: ignored.\n\
            \tlinux-vdso.so.1 =>  (0x00007ffd)\n\
            \tlibz.so.1 => /opt/my (old) libs/libz.so.1 (0x00007f10)\n\
            \t/lib64/ld-linux-x86-64.so.2 (0x00007f20)\n";
        assert_eq!(describe(output), None);
        let libraries = ["/opt/my (old) libs/libz.so.1", "/lib64/ld-linux-x86-64.so.2"];
        assert_eq!(parse_libraries(output), libraries.map(PathBuf::from));
    }

    /// In the wording of glibc 2.17, which the tests with this machine's loader cannot show.
    #[test]
    fn the_cause_is_named_and_not_what_follows_from_it() {
        let symbol = "symbol getrandom, version GLIBC_2.25 not defined in file libc.so.6 with link \
                      time reference\t(libA.so)\n";
        assert_eq!(
            describe(symbol).unwrap(),
            "`libA.so` needs the symbol `getrandom`, which no library has"
        );

        let versions = ["2.25", "2.28", "2.9"].map(|number| {
            format!("server: /lib64/libc.so.6: version `GLIBC_{number}' not found (required by libA.so)\n")
        });
        assert_eq!(
            describe(&(versions.concat() + symbol)).unwrap(),
            "`libA.so` needs a newer `/lib64/libc.so.6`, with `GLIBC_2.28`"
        );

        let plugin = "ERROR: ld.so: object 'plugins/p/libP.so' from LD_PRELOAD cannot be preloaded: ignored.";
        assert_eq!(
            describe(plugin).unwrap(),
            "the loader refuses `plugins/p/libP.so` (cannot be loaded)"
        );
    }
}
