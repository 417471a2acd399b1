//! The advice that a halt stored before it only named `rollout repair`.

use grayfin_types::Code;

use crate::state::Rollout;

impl Rollout {
    /// The stored advice of its halt, which screens replace. That for lost rows still holds.
    ///
    /// Needed up to format 14.
    pub(crate) fn former_halt_remedy(&self) -> Option<&String> {
        let why = self.halted.as_ref().filter(|why| why.code != Code::CanaryLoss)?;
        self.halted_ms.is_none().then_some(&why.remedy)
    }
}
