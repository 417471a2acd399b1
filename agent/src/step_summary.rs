//! A step's result for operators: `4 of 4 processes gone after 1.2 s`.

use std::fmt;

/// The details that a step reports. The short log leaves out the routine ones. A plain text is not
/// routine, so that a new warning is never hidden.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StepSummary(Vec<Detail>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Detail {
    text: String,
    is_routine: bool,
}

impl StepSummary {
    /// What every healthy run of the step reports.
    pub fn routine(text: impl Into<String>) -> Self {
        Self::new(text.into(), true)
    }

    fn new(text: String, is_routine: bool) -> Self {
        Self(Vec::from_iter((!text.is_empty()).then_some(Detail { text, is_routine })))
    }

    pub fn push(&mut self, next: impl Into<Self>) {
        self.0.extend(next.into().0);
    }

    #[must_use]
    pub fn and(mut self, next: impl Into<Self>) -> Self {
        self.push(next);
        self
    }

    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The text without its routine details; `None` if it has none.
    pub fn brief(&self) -> Option<String> {
        let remarks = Vec::from_iter(self.0.iter().filter(|it| !it.is_routine).cloned());
        (remarks.len() < self.0.len()).then(|| Self(remarks).to_string())
    }
}

impl<T: Into<String>> From<T> for StepSummary {
    fn from(text: T) -> Self {
        Self::new(text.into(), false)
    }
}

impl<T: Into<Self>> FromIterator<T> for StepSummary {
    fn from_iter<I: IntoIterator<Item = T>>(summaries: I) -> Self {
        summaries.into_iter().fold(Self::default(), Self::and)
    }
}

impl fmt::Display for StepSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(|it| it.text.as_str())).join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::StepSummary;

    #[test]
    fn a_warning_among_routine_details_stays_whole() {
        let warning = "`drain` ended well after 2 s; it said: «down: lb2; 3 files verified»";
        let summary = StepSummary::routine("`node2` has flushed").and(warning).and("");
        let summary = summary.and(StepSummary::routine("down: `node2`"));

        assert_eq!(summary.to_string(), format!("`node2` has flushed; {warning}; down: `node2`"));
        assert_eq!(summary.brief().as_deref(), Some(warning));
        assert_eq!(StepSummary::from(warning).brief(), None);
    }
}
