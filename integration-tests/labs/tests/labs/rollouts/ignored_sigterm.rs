//! Controllers of a version that does not end on SIGTERM while it follows. Needs the stand-in, which has
//! that defect where the vendor's release notes name it.

use anyhow::{Context, ensure};
use lab_harness::suite::{self, CANARY};
use lab_harness::{Lab, Options};
use standin::config::Role;

const DEAF: &str = "3.00.4";
const NEXT: &str = "3.00.4.1";
const LEAVE: [&str; 2] = ["--override", "controllers-end=the vendor's notes say so"];

/// Counts the controllers that were told to end and did not.
fn outlived(lab: &Lab) -> anyhow::Result<usize> {
    let mut count = 0;
    for controller in lab.cluster().with_role(Role::Controller) {
        let host = lab.host(controller.host)?;
        let log = lab.paths().work(&host.name, lab.cluster()).join("log/controller.log");
        let text = std::fs::read_to_string(&log).context("a controller's log")?;
        count += usize::from(text.contains("do not end when they are told to"));
    }
    Ok(count)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn controllers_that_hear_no_sigterm_are_named_first_and_killed_only_with_leave() {
    let options = Options {
        version: DEAF.to_owned(),
        policy_cfg: vec!["stop_timeout_ms=20000".to_owned()],
        ..Options::default()
    };
    suite::in_lab(&options, async |lab| {
        let controllers: Vec<&str> =
            lab.cluster().with_role(Role::Controller).map(|it| it.alias()).collect();
        let words = [&["GF0502", "does not end on SIGTERM"], controllers.as_slice()].concat();
        lab.wait_preflight_refusal(NEXT, &CANARY, &words).await?;
        let more = [&CANARY[..], &LEAVE].concat();
        lab.wait_ready(NEXT, &more).await?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(NEXT, &more).await?;
        let seen = lab.ensure_eventual_success(&id, NEXT, observer).await?;
        lab.ensure_stable_leader(&seen)?;
        // The leader ends by itself, and its host is the last.
        ensure!(outlived(lab)? == controllers.len() - 1, "{} were killed", outlived(lab)?);
        Ok(())
    })
    .await;
}
