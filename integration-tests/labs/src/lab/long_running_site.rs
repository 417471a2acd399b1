//! A site that has been in use for a while, set up as the vendor's feed tutorials advise.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::Context;
use standin::{config::Role, package::calendar};

use super::Lab;

pub const FROM: &str = "3.00.2.4";
pub const TO: &str = "3.00.4.1";

/// The site has copied the vendor's calendar of this year, which is later than any package's.
pub const EDITED_CALENDAR: (&str, u16) = ("marketHoliday/XSHG.csv", 2027);

/// The line that the site has added to a module. Each package has another one.
pub const EDITED_MODULE: (&str, &str) = ("modules/ta.dos", "def siteFee(x){ return x * 2 }\n");

const STARTUP: &str = r#"loadPlugin("zip")
go
syncDict(STRING, DOUBLE, "lastPrice")
createReactiveStateEngine(name="factors")
createTimeSeriesEngine(name="minuteBars")
run("feed.dos")
"#;

/// 20 stream tables and 10 subscriptions, none of whose names stands in the script.
const FEED: &str = r#"for (channel in 1..10) {
    for (kind in ["Trade", "Order"]) {
        share(streamTable(1:0, `time`price, [TIMESTAMP, DOUBLE]), kind + string(channel))
    }
    subscribeTable(tableName="Trade" + string(channel), actionName="save" + string(channel))
}
"#;

/// The directory with the operator's zips.
pub fn downloads(lab: &Lab) -> PathBuf {
    lab.paths().root().join("downloads")
}

pub(super) fn write_files(server_dir: &Path) -> anyhow::Result<()> {
    fs::write(server_dir.join("startup.dos"), STARTUP)?;
    fs::write(server_dir.join("feed.dos"), FEED)?;
    fs::write(server_dir.join(EDITED_CALENDAR.0), calendar(EDITED_CALENDAR.1))?;
    append(&server_dir.join(EDITED_MODULE.0), EDITED_MODULE.1)
}

pub fn append(file: &Path, text: &str) -> anyhow::Result<()> {
    let result =
        OpenOptions::new().append(true).open(file).and_then(|mut it| it.write_all(text.as_bytes()));
    result.with_context(|| format!("append to `{}`", file.display()))
}

/// The rows that each data node has only in memory.
pub const ROWS_IN_MEMORY: u32 = 500;

pub(super) async fn fill_tables(lab: &Lab) -> anyhow::Result<()> {
    let script = format!(
        "tableInsert(objByName(`Order1, true), table(take(now(), {ROWS_IN_MEMORY}) as time, take(9.5, {ROWS_IN_MEMORY}) as price))"
    );
    for node in lab.topology().clusters.iter().flat_map(|it| it.with_role(Role::DataNode)) {
        let client = lab.ddb(node.alias())?;
        let insert = async || client.run(&script).await.map_err(|error| format!("{error:#}"));
        crate::wait::until("the startup script's table", crate::suite::NOTICE_LIMIT, insert)
            .await?;
    }
    Ok(())
}

/// Each cluster gets a daily job. It is due in half a day, so that no rollout waits for it.
pub(super) async fn schedule_jobs(lab: &Lab) -> anyhow::Result<()> {
    let hour = (jiff::ZonedDateTime::now().hour() + 12) % 24;
    let script = format!(
        r#"scheduleJob("endOfDay", "end of day", version, {hour:02}:00m, 2023.01.01, 2099.01.01, 'D')"#
    );
    for cluster in &lab.topology().clusters {
        let node = cluster.with_role(Role::DataNode).next().context("a data node")?;
        lab.ddb(node.alias())?.run(&script).await?;
    }
    Ok(())
}
