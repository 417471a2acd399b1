//! The pair of versions of the vendor's own tutorial, 2.00.7.4 to 2.00.8.12: its published level is 2, and
//! the upgrade host by host works with nothing accepted by hand.
//!
//! Could run on a real cluster.

use anyhow::ensure;
use grayfin_types::proofs::EvidenceKind;
use lab_harness::Options;
use lab_harness::suite::{self, CANARY, TO};

const OLD: &str = "2.00.7.4";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_tutorials_pair_works_with_nothing_accepted() {
    let options = Options { version: OLD.to_owned(), ..Options::default() };
    suite::in_lab(&options, async |lab| {
        let found = lab.plan(TO, &CANARY).await?.compatibility;
        let kind = found.evidence.as_ref().map(|evidence| evidence.kind);
        ensure!(
            found.level == Some(2) && kind == Some(EvidenceKind::Tutorial),
            "the plan does not say why it may start: {found:?}"
        );
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        let seen = lab.wait_succeeded(&id, TO, observer).await?;
        lab.ensure_restarts(&seen, &[])
    })
    .await;
}
