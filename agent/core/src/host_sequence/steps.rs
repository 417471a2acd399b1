//! Which steps each kind of rollout has.

use grayfin_types::{RolloutKind, step::Step};

pub(super) const fn of(kind: RolloutKind) -> &'static [Step] {
    match kind {
        RolloutKind::Upgrade | RolloutKind::Rollback | RolloutKind::Restart => &Step::ALL,
        // The other tool performs `stop` while the host is lent to it, and `join` waits for the
        // nodes. A turn is never undone.
        RolloutKind::Turn => &[Step::Guard, Step::Stop, Step::Join],
        // After `quiesce` the host is left down.
        RolloutKind::Isolation => &[Step::Stage, Step::Guard, Step::Quiesce],
    }
}
