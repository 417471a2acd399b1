//! A site whose terminals have a Chinese locale, from `setup` to a rollout that waits, halts and ends. The lab's log has
//! each screen.

use std::time::Duration;

use anyhow::ensure;
use lab_harness::ddb::{PASSWORD, USER};
use lab_harness::suite::{self, FROM, NOTICE_LIMIT, TO, print_line};
use lab_harness::{Lab, Options, wait};
use standin::{config::Role, faults::Kind};

use crate::installation::first_hour::{has_new_servers, token, works, zips};

const LINE_LIMIT: Duration = Duration::from_secs(300);

/// Types a line at a terminal of 80 columns. What it shows last must have these words.
async fn shows(
    lab: &Lab,
    host: u8,
    line: &str,
    answers: &[(&str, &str)],
    words: &str,
) -> anyhow::Result<()> {
    let typed = format!("stty cols 80 rows 40; LANG=zh_CN.UTF-8 NO_COLOR=1 {line}; true");
    let said = lab.run_interactive(lab.host(host)?, &typed, answers, LINE_LIMIT).await?;
    // A live view clears what is below it each time.
    let last = said.trim_end_matches("\x1b[0J").rsplit("\x1b[0J").next().unwrap_or_default();
    print_line(&format!("$ {line}\n{}", last.replace("\x1b[2K", "")));
    ensure!(last.replace([' ', '\n'], "").contains(words), "`{line}` does not say {words}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_chinese_terminal_is_spoken_to_in_chinese_from_setup_to_the_end() {
    let options = Options { no_grayfin: true, version: FROM.to_owned(), ..Options::default() };
    suite::in_lab(&options, async |lab| {
        if !has_new_servers(lab).await? {
            return Ok(());
        }
        let address = format!("{}:7430", lab.host(1)?.address);
        shows(lab, 1, "grayfin help GF0303", &[], "该怎么做").await?;
        shows(lab, 1, "LC_ALL=zh_CN.GB18030 grayfin help GF0303", &[], "Whattodo").await?;
        shows(lab, 1, "grayfin setup", &[("哪个地址", &address)], "协调器").await?;
        for host in [1, 2, 3] {
            let token = token(lab, host).await?;
            let mut answers =
                vec![("接入令牌", token.as_str()), ("的账号", USER), ("密码", PASSWORD)];
            if host == 1 {
                answers.insert(1, ("这个集群叫什么", "trade"));
            }
            shows(lab, host, &format!("grayfin-agent join {address}"), &answers, "已接入").await?;
        }
        for zip in zips(lab)? {
            shows(lab, 1, &format!("grayfin package add {}", zip.display()), &[], "已添加").await?;
        }
        wait::until("a rollout to be possible", NOTICE_LIMIT, || async {
            works(lab, 1, &format!("grayfin preflight --to {TO}"), "")
                .await
                .map_err(|it| format!("{it:#}"))
        })
        .await?;
        let failing: Vec<&str> =
            lab.cluster().with_role(Role::DataNode).map(|it| it.alias()).collect();
        failing.iter().try_for_each(|node| lab.inject_fault(node, Kind::RefuseStartVersion, TO))?;
        shows(
            lab,
            1,
            &format!("grayfin rollout start --to {TO} --soak 2s"),
            &[("[y/N]", "y")],
            "排在最后",
        )
        .await?;
        shows(lab, 1, "grayfin rollout watch", &[], "写入正常").await?;
        shows(lab, 1, "grayfin explain", &[], "故障挂起").await?;
        shows(lab, 1, "grayfin hosts", &[], "数据节点").await?;
        failing.iter().try_for_each(|node| lab.clear_fault(node, Kind::RefuseStartVersion))?;
        works(lab, 1, "grayfin rollout retry", "").await?;
        shows(lab, 1, "grayfin rollout watch", &[], "丢失0行").await?;
        shows(lab, 1, "grayfin rollout watch --from 1", &[], "已完成").await
    })
    .await;
}
