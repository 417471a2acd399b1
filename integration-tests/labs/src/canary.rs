//! Verifies the canary's rows from the hosts' own journals, without the coordinator.

use anyhow::ensure;

use crate::Lab;

impl Lab {
    /// Has every host that wrote for the canary read its acknowledged rows back. Returns whether all are there, and the
    /// output.
    pub async fn verify_canary(&self) -> anyhow::Result<(bool, String)> {
        let (mut content, mut said) = (true, String::new());
        for host in &self.topology().hosts {
            let done = self.agent_cli(host.number, &["canary", "check"]).await?;
            let words = format!("{done:?}\n");
            if !words.contains("no journal") {
                content &= done.is_success();
                said.push_str(&words);
            }
        }
        ensure!(!said.is_empty(), "no host has a journal of the canary");
        Ok((content, said))
    }
}
