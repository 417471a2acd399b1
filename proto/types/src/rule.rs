//! Marks where the code enforces the safety rules. [`check_rule`] names a rule next to its
//! condition. Mutation tests disable the rule by this name, to show that the violation is detected.
//!
//! All test switches are read here ([`TestSwitch`]). This file uses only `std`: `tidy` compiles it
//! alone, as a release build does, to show that they have no effect there.

/// An environment variable by which tests make a debug build misbehave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TestSwitch {
    /// Rules that are disabled in the whole process: their names, comma-separated.
    Breaks,
    /// Fail points at which the process exits.
    FailPoint,
    /// Fail points at which the process suspends itself.
    StopPoints,
    /// The skew of the wall clock.
    ClockOffset,
}

impl TestSwitch {
    pub const ALL: [Self; 4] = [Self::Breaks, Self::FailPoint, Self::StopPoints, Self::ClockOffset];

    pub const fn env_var(self) -> &'static str {
        match self {
            Self::Breaks => "GRAYFIN_BREAKS",
            Self::FailPoint => "GRAYFIN_FAILPOINT",
            Self::StopPoints => "GRAYFIN_STOPPOINTS",
            Self::ClockOffset => "GRAYFIN_CLOCK_OFFSET_MS",
        }
    }

    /// Returns its value. A release build has none, and does not even contain the name.
    pub fn value(self) -> Option<String> {
        #[cfg(debug_assertions)]
        return std::env::var(self.env_var()).ok().filter(|value| !value.is_empty());
        #[cfg(not(debug_assertions))]
        None
    }

    /// Lists the switches that are set, as `NAME=VALUE`.
    pub fn list_active() -> Vec<String> {
        #[cfg(debug_assertions)]
        return Self::ALL
            .into_iter()
            .filter_map(|switch| Some(format!("{}={}", switch.env_var(), switch.value()?)))
            .collect();
        #[cfg(not(debug_assertions))]
        Vec::new()
    }
}

/// The variable of [`TestSwitch::Breaks`].
pub const VARIABLE: &str = TestSwitch::Breaks.env_var();

/// Whether rules can be disabled in this build. Tests check this, not the debug assertions of their
/// own crate: crates that are optimised for tests do without them.
pub const BREAKABLE: bool = cfg!(debug_assertions);

/// Whether a rule holds: its condition is met, or a test has disabled the rule.
#[inline]
pub fn check_rule(name: &str, is_met: bool) -> bool {
    is_met || test_breaks_rule(name)
}

/// Whether a rule is in force. Always true in a release build: only a mutation test disables one.
#[inline]
pub fn rule_enforced(name: &str) -> bool {
    !test_breaks_rule(name)
}

/// Whether a mutation test has disabled a rule. It guards a deliberate fault, which the tests must
/// catch. Always false in a release build.
#[inline]
pub fn test_breaks_rule(name: &str) -> bool {
    #[cfg(debug_assertions)]
    return switch::is_disabled(name);
    #[cfg(not(debug_assertions))]
    {
        let _ = name;
        false
    }
}

/// Disables exactly these rules in this thread. Does nothing in a release build.
pub fn set_mutants(rules: &'static [&'static str]) {
    #[cfg(debug_assertions)]
    switch::set_for_thread(rules);
    #[cfg(not(debug_assertions))]
    let _ = rules;
}

#[cfg(debug_assertions)]
mod switch {
    use std::{cell::Cell, sync::LazyLock};

    use super::TestSwitch;

    thread_local! {
        static OF_THE_THREAD: Cell<&'static [&'static str]> = const { Cell::new(&[]) };
    }

    static OF_THE_PROCESS: LazyLock<Vec<String>> = LazyLock::new(|| {
        let names = TestSwitch::Breaks.value();
        names.iter().flat_map(|names| names.split(',')).map(str::to_owned).collect()
    });

    pub(super) fn set_for_thread(rules: &'static [&'static str]) {
        OF_THE_THREAD.set(rules);
    }

    pub(super) fn is_disabled(name: &str) -> bool {
        OF_THE_THREAD.get().contains(&name) || OF_THE_PROCESS.iter().any(|rule| rule == name)
    }
}
