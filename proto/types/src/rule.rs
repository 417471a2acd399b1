//! The safety rules, where code keeps them. [`check_rule`] names one beside its condition. Tests break it by this name, to show
//! that somebody notices.
//!
//! All test switches are read here ([`TestSwitch`]). This file uses nothing but `std`: `tidy` compiles it alone, as a release
//! build does, to show that they do nothing there.

/// An environment variable by which tests make a debug build misbehave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TestSwitch {
    /// Rules that are broken in the whole process: their names, with commas between them.
    Breaks,
    /// Places at which the process ends.
    FailPoint,
    /// Places at which the process stands still.
    StopPoints,
    /// How wrong the wall clock is.
    ClockOffset,
}

impl TestSwitch {
    pub const ALL: [Self; 4] = [Self::Breaks, Self::FailPoint, Self::StopPoints, Self::ClockOffset];

    /// Returns the variable's name.
    pub const fn variable(self) -> &'static str {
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
        return std::env::var(self.variable()).ok().filter(|value| !value.is_empty());
        #[cfg(not(debug_assertions))]
        None
    }

    /// Lists those that are in force, as `NAME=VALUE`.
    pub fn in_force() -> Vec<String> {
        #[cfg(debug_assertions)]
        return Self::ALL
            .into_iter()
            .filter_map(|switch| Some(format!("{}={}", switch.variable(), switch.value()?)))
            .collect();
        #[cfg(not(debug_assertions))]
        Vec::new()
    }
}

/// The variable of [`TestSwitch::Breaks`].
pub const VARIABLE: &str = TestSwitch::Breaks.variable();

/// Rules can be broken in this build. Tests ask this, and not for the debug assertions of their own crate: crates that
/// are optimised for tests do without them.
pub const BREAKABLE: bool = cfg!(debug_assertions);

/// Tells whether a rule is kept: its condition is met, or a test breaks this rule on purpose.
#[inline]
pub fn check_rule(name: &str, kept: bool) -> bool {
    kept || mutant_active(name)
}

/// Tells whether a test breaks a rule on purpose, where that takes more than a condition. Never in a release build.
#[inline]
pub fn mutant_active(name: &str) -> bool {
    #[cfg(debug_assertions)]
    return switch::breaks(name);
    #[cfg(not(debug_assertions))]
    {
        let _ = name;
        false
    }
}

/// Breaks these rules in this thread, and no others any more. Does nothing in a release build.
pub fn set(rules: &'static [&'static str]) {
    #[cfg(debug_assertions)]
    switch::choose(rules);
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

    pub(super) fn choose(rules: &'static [&'static str]) {
        OF_THE_THREAD.set(rules);
    }

    pub(super) fn breaks(name: &str) -> bool {
        OF_THE_THREAD.get().contains(&name) || OF_THE_PROCESS.iter().any(|rule| rule == name)
    }
}
