//! Which builds talk to each other: those whose major and minor numbers are equal.
//!
//! A program of another release would skip checks that it does not know, so it is refused. Only the
//! public API, the greeting and the renewal of certificates serve every release.

pub mod codec;
pub mod documents;
pub mod facts_delta;

/// The version of this build.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The wire version of this build. `Hello` and `JoinRequest` carry it.
pub const WIRE: u32 =
    wire_version(number(env!("CARGO_PKG_VERSION_MAJOR")), number(env!("CARGO_PKG_VERSION_MINOR")));

/// Every call begins its `user-agent` header with this.
pub const USER_AGENT: &str = concat!("grayfin/", env!("CARGO_PKG_VERSION"));

const fn number(digits: &str) -> u32 {
    match u32::from_str_radix(digits, 10) {
        Ok(number) => number,
        Err(_) => unreachable!(),
    }
}

const fn wire_version(major: u32, minor: u32) -> u32 {
    major.saturating_mul(1_000).saturating_add(minor)
}

/// Whether a program of this version may work with this build.
pub fn is_same_release(version: &str) -> bool {
    let mut numbers = version.split('.').map(|digits| digits.parse().ok());
    let major = numbers.next().flatten();
    let minor = numbers.next().flatten();
    major.zip(minor).is_some_and(|(major, minor)| wire_version(major, minor) == WIRE)
}

/// Whether a `user-agent` header is that of a program of this release.
pub fn is_own_user_agent(header: &str) -> bool {
    header.strip_prefix("grayfin/").is_some_and(is_same_release)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_patch_number_may_differ() {
        let (major, minor) = (WIRE / 1_000, WIRE % 1_000);
        assert!(is_same_release(VERSION));
        assert!(is_own_user_agent(&format!("grayfin/{major}.{minor}.99 tonic/0.14.2")));

        let next_minor = format!("{major}.{}.0", minor + 1);
        let next_major = format!("{}.{minor}.0", major + 1);
        for other in [&next_minor, &next_major, "0.5.0", ""] {
            assert!(!is_same_release(other), "{other}");
        }
        assert!(!is_own_user_agent("tonic/0.14.2"));
    }
}
