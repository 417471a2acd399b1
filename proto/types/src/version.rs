//! DolphinDB versions.

use std::{cmp::Ordering, fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// A DolphinDB version: three or four numbers and perhaps a variant (`JIT`, `ABI`, …).
///
/// `version()` answers `2.00.8.12 2023.01.10`, `2.00.9.2 2023.03.10 JIT` or, from newer servers,
/// `3.00.4 2025.09.09 LINUX_JIT x86_64`; the first word is the version. The middle number is
/// written with two digits. Ordering compares the numbers (a missing fourth one is 0) and then the
/// variant.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct DdbVersion {
    numbers: [u16; 4],
    has_fourth: bool,
    variant: String,
}

/// The build that compiles scripts; it is discontinued from [`ABI_CONTINUES`] on.
const JIT: &str = "JIT";
/// The build for the newer C++ ABI.
const ABI: &str = "ABI";
/// From this release on `ABI` compiles scripts too, and is the only build for ARM64 processors.
const ABI_CONTINUES: [u16; 3] = [3, 0, 6];

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not a DolphinDB version: expected three or four numbers such as `2.00.8.12`, \
     perhaps with `_JIT` or `_ABI`"
)]
pub struct BadVersion(pub String);

impl DdbVersion {
    /// Parses the result of `version()`: the version, then a date, then perhaps platform, variant
    /// and architecture.
    pub fn from_server_reply(answer: &str) -> Result<Self, BadVersion> {
        let mut words = answer.split_ascii_whitespace();
        let mut version: Self =
            words.next().ok_or_else(|| BadVersion(answer.to_owned()))?.parse()?;

        let parts: Vec<String> =
            words.flat_map(|word| word.split('_')).map(str::to_ascii_uppercase).collect();
        let has_part = |part: &str| parts.iter().any(|word| word == part);
        let is_arm = has_part("AARCH64") || has_part("ARM64");
        if version.variant.is_empty() {
            let variant = if has_part(ABI) || (is_arm && version.release() >= ABI_CONTINUES) {
                ABI
            } else if has_part(JIT) {
                JIT
            } else {
                ""
            };
            variant.clone_into(&mut version.variant);
        }
        Ok(version)
    }

    /// Whether this build's variant can replace the installed one. Variants never mix, but from
    /// 3.00.6 on the `ABI` build succeeds `JIT`, and on ARM64 also the plain build.
    pub fn is_successor_variant(&self, installed: &Self, on_arm64: bool) -> bool {
        let is_into_abi = self.variant == ABI && self.release() >= ABI_CONTINUES;
        let is_discontinued =
            installed.variant == JIT || (on_arm64 && installed.variant.is_empty());
        self.has_same_variant(installed) || (is_into_abi && is_discontinued)
    }

    /// Returns the first three numbers: what DolphinDB calls a release, and what plugins must
    /// match.
    pub const fn release(&self) -> [u16; 3] {
        [self.numbers[0], self.numbers[1], self.numbers[2]]
    }

    /// The plain build of its release, without a fourth number.
    #[must_use]
    pub const fn without_patch(&self) -> Self {
        let [major, minor, release] = self.release();
        Self { numbers: [major, minor, release, 0], has_fourth: false, variant: String::new() }
    }

    /// Returns the fourth number, 0 where there is none.
    pub const fn patch(&self) -> u16 {
        self.numbers[3]
    }

    /// Returns all four numbers, which decide whether a version is newer or older, regardless of
    /// its variant.
    pub const fn numbers(&self) -> [u16; 4] {
        self.numbers
    }

    /// Returns the variant, empty for the plain build.
    pub fn variant(&self) -> &str {
        &self.variant
    }

    /// In other versions, `dropTable` while clients write can hang the cluster. The vendor's
    /// release notes name the repair for these.
    pub fn can_drop_during_writes(&self) -> bool {
        match self.numbers() {
            [3, 0, 2, patch] => patch >= 7,
            [3, 0, 4, patch] => patch >= 3,
            _ => self.release() >= [3, 0, 5],
        }
    }

    /// Variants never mix in one installation.
    pub fn has_same_variant(&self, other: &Self) -> bool {
        self.variant == other.variant
    }

    /// Whether a licence with this cap covers the version; `None` if the cap is not a version. A
    /// cap with fewer numbers covers all versions with that prefix.
    pub fn is_covered_by(&self, cap: &str) -> Option<bool> {
        let first_word = cap.split(|c: char| c.is_whitespace() || c == '_').next()?;
        let cap: Vec<u16> =
            first_word.split('.').map_while(|part| part.parse().ok()).take(4).collect();
        let prefix = self.numbers.iter().take(cap.len());
        (!cap.is_empty()).then(|| prefix.cmp(&cap) != Ordering::Greater)
    }

    /// Ignores the variant.
    pub fn has_same_numbers(&self, other: &Self) -> bool {
        self.numbers == other.numbers
    }
}

impl FromStr for DdbVersion {
    type Err = BadVersion;

    fn from_str(text: &str) -> Result<Self, BadVersion> {
        let invalid = || BadVersion(text.chars().take(64).collect());
        let (numbers, variant) = text.split_once('_').unwrap_or((text, ""));
        let has_dangling_underscore = variant.is_empty() && text.contains('_');
        let is_valid_variant = variant.len() <= 16
            && variant.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
            && !has_dangling_underscore;
        if !is_valid_variant {
            return Err(invalid());
        }

        let mut parsed = [0u16; 4];
        let mut count = 0;
        for (index, part) in numbers.split('.').enumerate() {
            let is_number =
                !part.is_empty() && part.len() <= 4 && part.bytes().all(|b| b.is_ascii_digit());
            // The second number has two digits; no other has a leading zero.
            let has_valid_padding =
                if index == 1 { part.len() == 2 } else { part == "0" || !part.starts_with('0') };
            match parsed.get_mut(index) {
                Some(slot) if is_number && has_valid_padding => {
                    *slot = part.parse().map_err(|_| invalid())?;
                }
                _ => return Err(invalid()),
            }
            count = index + 1;
        }

        if count < 3 {
            return Err(invalid());
        }
        Ok(Self { numbers: parsed, has_fourth: count == 4, variant: variant.to_owned() })
    }
}

impl fmt::Display for DdbVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, release, patch] = self.numbers;
        write!(f, "{major}.{minor:02}.{release}")?;
        if self.has_fourth {
            write!(f, ".{patch}")?;
        }
        if !self.variant.is_empty() {
            write!(f, "_{}", self.variant)?;
        }
        Ok(())
    }
}

impl TryFrom<String> for DdbVersion {
    type Error = BadVersion;
    fn try_from(text: String) -> Result<Self, BadVersion> {
        text.parse()
    }
}

impl From<DdbVersion> for String {
    fn from(version: DdbVersion) -> Self {
        version.to_string()
    }
}
