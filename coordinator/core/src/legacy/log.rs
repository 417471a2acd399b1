//! A command in an older log has the effect that it had then. Its response is stored, and so is a
//! part of that effect.

use crate::apply::Applier;

impl Applier<'_> {
    /// A command of an earlier format notifies only one remedy of an alarm, and no mute as the
    /// cause of its end. It names no edits in a rollback, blames no version for a dead host, and
    /// lets late waits replace a halt's reason.
    ///
    /// Needed up to format 16.
    pub(crate) const fn is_after_format_16(&self) -> bool {
        self.format_version > 16
    }

    /// A command of an earlier format lets a repair drop the canary's table, and pauses for a feed.
    ///
    /// Needed up to format 17.
    pub(crate) const fn is_after_format_17(&self) -> bool {
        self.format_version > 17
    }

    /// A command of an earlier format keeps accepted losses out of the caveats.
    ///
    /// Needed up to format 18.
    pub(crate) const fn is_after_format_18(&self) -> bool {
        self.format_version > 18
    }
}
