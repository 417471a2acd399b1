//! A command in an older log has the effect that it had then. Its response is stored, and so is a
//! part of that effect.

use crate::apply::Applier;

impl Applier<'_> {
    /// A command of an earlier format keeps accepted losses out of the caveats.
    ///
    /// Needed up to format 18.
    pub(crate) const fn is_after_format_18(&self) -> bool {
        self.format_version > 18
    }
}
