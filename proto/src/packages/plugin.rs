//! Plugin description files.
//!
//! A plugin's directory has a text file whose first line is `name,library,version`. Up to 2.00.8 it
//! named no version, and the file can have any name: only the first line distinguishes it from
//! other text files.

use std::{ffi::OsStr, path::Path};

use serde::Serialize;

/// Of a description only the first line counts.
pub const DESCRIPTION_BYTES: u64 = 4096;
/// The maximum length of a plugin's name or version.
const WORD_MAX: usize = 64;

/// A plugin, as its description names it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Plugin {
    /// The name that scripts use.
    pub name: String,
    /// The version that it was built for, if stated.
    pub version: Option<String>,
}

impl Plugin {
    /// Reads a description; none if the text is something else.
    pub fn parse(text: &str) -> Option<Self> {
        let first_line = text.lines().map(str::trim).find(|line| !line.is_empty())?;
        let mut fields = first_line.split([',', '，']).map(str::trim);
        let is_word = |text: &&str| !text.is_empty() && text.len() <= WORD_MAX;
        let name = fields.next().filter(is_word)?;
        fields.next().filter(|library| is_library(library))?;
        let version = fields.next().filter(is_word).map(str::to_owned);
        Some(Self { name: name.to_owned(), version })
    }

    /// The library that a description names.
    pub fn library(text: &str) -> Option<&str> {
        Some(text.trim_start().lines().next()?.split([',', '，']).nth(1)?.trim())
            .filter(|it| is_library(it))
    }

    /// The release that it was built for, if stated. Some plugins add a fifth number of their own.
    pub fn release(&self) -> Option<[u16; 3]> {
        let mut numbers = self.version.as_ref()?.split(['.', '_']).map(|it| it.parse().ok());
        Some([numbers.next()??, numbers.next()??, numbers.next()??])
    }

    /// Names it after its directory: several plugins may share the name in their descriptions.
    #[must_use]
    pub fn named_after(self, dir: Option<&OsStr>) -> Self {
        Self { name: dir.map_or(self.name, |dir| dir.to_string_lossy().into_owned()), ..self }
    }

    /// Name and version as facts carry them; an unknown version is empty.
    pub fn into_pair(self) -> (String, String) {
        (self.name, self.version.unwrap_or_default())
    }
}

/// `libPluginZip.so`, `libx.so.1`: this excludes the Windows description that may be in the same
/// directory.
pub(super) fn is_library(name: &str) -> bool {
    name.ends_with(".so") || name.contains(".so.")
}

/// Whether a file of this name can be a plugin description.
pub fn can_be_description(name: &Path) -> bool {
    name.extension().is_some_and(|it| it.eq_ignore_ascii_case("txt"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_description_is_told_by_its_first_line() {
        for (text, found) in [
            (
                "zip,libPluginZip.so,2.00.9.4\nversion,version,system,0,0,0\n",
                Some(("zip", Some("2.00.9.4"))),
            ),
            ("odbc,libPluginODBC.so\nodbcConnect,connect,system,1,2,0\n", Some(("odbc", None))),
            ("kafka, libPluginKafka.so, 3.00.2.1.1 \r\n", Some(("kafka", Some("3.00.2.1.1")))),
            ("odbc,libPluginODBC.dll,2.00.16\n", None),
            ("18.00,18.48,18.00\n", None),
            ("Copyright, all rights\n", None),
            ("zip", None),
            (",libPluginZip.so,1", None),
            ("", None),
        ] {
            let found = found.map(|(name, version)| Plugin {
                name: name.to_owned(),
                version: version.map(str::to_owned),
            });
            assert_eq!(Plugin::parse(text), found, "{text}");
        }
    }

    #[test]
    fn a_release_is_the_first_three_numbers() {
        let release =
            |version: &str| Plugin::parse(&format!("x,libx.so,{version}")).unwrap().release();
        for version in ["3.00.2", "3.00.2.1.1", "3.00.2_JIT"] {
            assert_eq!(release(version), Some([3, 0, 2]), "{version}");
        }
        assert_eq!([release(""), release("3.00"), release("new")], [None; 3]);
    }

    #[test]
    fn a_full_width_comma_hides_no_plugin() {
        let plugin = Plugin::parse("zip,libPluginZip.so，2.00.8.12").unwrap();
        assert_eq!(plugin.into_pair(), ("zip".to_owned(), "2.00.8.12".to_owned()));
    }
}
