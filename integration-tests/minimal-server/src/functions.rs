//! The functions of a node. Those that begin with `second` are what nodes ask each other.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::process::Command;
use std::{env, fs, thread};

use anyhow::{Context, Result, bail, ensure};

use crate::node::{Node, append_to, locked, read_settings};
use crate::run::{Arguments, append};
use crate::script::parse_day;
use crate::value::{
    DATE, INT, LONG, STRING, Table, Value, dictionary, flag, number, result_table, rows, scalar,
};

const FOR_ADMINISTRATORS: &str = "getUserAccess suspendRecovery resumeRecovery startDataNode \
    setDatanodeRestartInterval getDatanodeRestartInterval";

/// The Raft group of a stream table that has none.
const NO_GROUP: &str = "-1";

fn to_void<T>(_: T) -> Value {
    Value::Void
}

impl Node {
    pub(crate) fn call(&self, name: &str, all: &Arguments, is_admin: bool) -> Result<Value> {
        let first = all.first().map_or(&Value::Void, |it| &it.1);
        let is_allowed = is_admin || FOR_ADMINISTRATORS.split(' ').all(|it| it != name);
        ensure!(is_allowed, "Only administrators execute function {name}");
        Ok(match (name, self.me.mode.as_str()) {
            ("version", _) => scalar(STRING, &self.version),
            ("getHomeDir", _) => scalar(STRING, self.home.display()),
            ("getConfig", _) if all.is_empty() => Value::Dictionary(
                self.settings.iter().map(|(key, it)| (key.clone(), scalar(STRING, it))).collect(),
            ),
            ("getConfig", _) => {
                self.settings.get(first.text()).map_or(Value::Void, |it| scalar(STRING, it))
            }
            ("license", _) => self.licence(first.text())?,
            ("secondStart", "agent") => {
                let mut child = Command::new(env::current_exe()?).args(first.cells().1).spawn()?;
                to_void(thread::spawn(move || child.wait()))
            }
            (_, "agent") => bail!("Can't recognize function name {name}"),
            ("getUserAccess", _) => result_table(name, ["userId=admin isAdmin=1".to_owned()]),
            (_, "controller") => self.call_controller(name, first)?,
            _ => self.call_data_node(name, all)?,
        })
    }

    fn licence(&self, file: &str) -> Result<Value> {
        let file = self.server.join(if file.is_empty() { "dolphindb.lic" } else { file });
        let entries = read_settings(file)?.into_iter().map(|(key, text)| {
            let kind = if text.parse::<i32>().is_ok() { INT } else { STRING };
            (key, parse_day(&text).map_or_else(|_| scalar(kind, &text), |day| scalar(DATE, day)))
        });
        Ok(Value::Dictionary(entries.chain([("bindCPU".to_owned(), flag(false))]).collect()))
    }

    fn call_controller(&self, name: &str, first: &Value) -> Result<Value> {
        let leader = locked(&self.leader).clone();
        let leads = || {
            ensure!(leader == self.me.alias, "Only the leader supports function {name}");
            Ok(())
        };
        Ok(match name {
            "secondSince" => self.entries_since(first.text().parse()?),
            "secondTake" => to_void(self.append_entries(first)?),
            "secondWrite" => to_void(leads().and_then(|()| self.replicate(first))?),
            "getActiveMaster" => scalar(STRING, &leader),
            "isControllerInitialized" => leads().map(|()| flag(*locked(&self.is_ready)))?,
            "getClusterPerf" => result_table(name, self.nodes(&leader, first.text() == "1")),
            "getClusterChunksStatus" => result_table(name, self.chunks()),
            "getRecoveryTaskStatus" | "getRecentJobs" | "objs" => result_table(name, []),
            "suspendRecovery" | "resumeRecovery" => Value::Void,
            "getDatanodeRestartInterval" => scalar(INT, locked(&self.restart_interval)),
            "setDatanodeRestartInterval" => {
                first.text().clone_into(&mut locked(&self.restart_interval));
                Value::Void
            }
            "loadClusterNodesConfigs" => {
                let text = fs::read_to_string(self.setting("clusterConfig"))?;
                Value::Many(STRING, text.lines().map(str::to_owned).collect())
            }
            "startDataNode" => {
                to_void(first.cells().1.iter().try_for_each(|it| self.start_node(it))?)
            }
            _ => bail!("Can't recognize function name {name}"),
        })
    }

    fn nodes(&self, leader: &str, with_controllers: bool) -> Vec<String> {
        let all = self.sites.iter().filter(|it| with_controllers || it.mode != "controller");
        let all = all.map(|it| {
            let modes = ["datanode", "agent", "controller", "single", "computenode"];
            let mode = modes.iter().position(|mode| *mode == it.mode).unwrap_or_default();
            let (state, leads) = (u8::from(it.connect().is_ok()), u8::from(it.alias == leader));
            let mut row =
                format!("host={0} port={1} name={2} site={0}:{1}:{2}", it.host, it.port, it.alias);
            row +=
                &format!(" mode={mode} state={state} computeGroup={} zone={}", it.group, it.zone);
            if state == 1 && mode == 2 && self.has_raft() {
                row += &format!(" isLeader={leads}");
            }
            row + " maxMemSize=4 memoryUsed=1000000"
        });
        all.collect()
    }

    /// Has the agent on its host start a node.
    fn start_node(&self, name: &str) -> Result<()> {
        let site = self.sites.iter().find(|it| it.address() == name && it.mode.ends_with("node"));
        let site = site.with_context(|| format!("There is no data node {name}."))?;
        if site.connect().is_ok() {
            return Ok(());
        }
        let agent =
            self.with_mode("agent").find(|it| it.host == site.host).context("It has no agent.")?;
        let home = agent.call("getHomeDir", &Value::Void)?;
        let sites =
            self.sites.iter().map(|it| format!("{}:{}:{}", it.address(), it.alias, it.mode));
        let mut settings = read_settings(self.setting("clusterConfig"))?;
        let prefix = format!("{}.", site.alias);
        let qualified: Vec<_> = settings.extract_if(.., |key, _| key.contains('.')).collect();
        settings.extend(
            qualified
                .into_iter()
                .filter_map(|(key, value)| Some((key.strip_prefix(&prefix)?.to_owned(), value))),
        );
        let own = [
            ("mode", site.mode.clone()),
            ("home", format!("{}/{}", home.text(), site.alias)),
            ("logFile", format!("log/{}.log", site.alias)),
            ("localSite", format!("{name}:{}", site.alias)),
            ("sites", sites.collect::<Vec<_>>().join(",")),
            ("dfsReplicationFactor", self.setting("dfsReplicationFactor").to_owned()),
        ];
        settings.extend(own.map(|(key, value)| (key.to_owned(), value)));
        let words = settings.into_iter().flat_map(|(key, value)| [format!("-{key}"), value]);
        agent.call("secondStart", &Value::Many(STRING, words.collect())).map(drop)
    }

    /// One chunk for each value of a table's partitioning column. Its path says where its replicas lie.
    fn chunks(&self) -> Vec<String> {
        let mut versions = BTreeMap::<String, usize>::new();
        for (name, (by, table)) in &locked(&self.journal).things {
            let Some((database, own)) = name.trim_start_matches("dfs:/").rsplit_once('/') else {
                continue;
            };
            for value in table.iter().filter(|it| it.0 == *by).flat_map(|it| &it.2) {
                *versions.entry(format!("{database}/{value}/{own}")).or_default() += 1;
            }
        }
        let nodes: Vec<_> = self.with_mode("datanode").collect();
        let count = self.setting("dfsReplicationFactor").parse().unwrap_or(2).min(nodes.len());
        let all = versions.into_iter().map(|(file, version)| {
            let mut hasher = DefaultHasher::new();
            file.hash(&mut hasher);
            let id = hasher.finish();
            let places = nodes.iter().cycle().skip(id.to_le_bytes()[0].into()).take(count);
            let replicas: Vec<_> = places.map(|it| format!("{}:{version}:0:false:0:0", it.alias)).collect();
            format!(
                "chunkId={:08x}-0000-0000-0000-{:012x} file={file} dfsPath={file} size=0 version={version} \
                 state=COMPLETE permission=READ_WRITE replicaCount={count} replicas={}",
                id >> 48, id & 0xffff_ffff_ffff, replicas.join(",")
            )
        });
        all.collect()
    }

    /// A database or a table by its name.
    pub(crate) fn lookup(&self, name: &str) -> Result<(String, Table)> {
        if let Some(own) = locked(&self.shared).get(name) {
            return Ok(own.clone());
        }
        self.attribute(name)?;
        locked(&self.journal).things.get(name).cloned().context("It is gone.")
    }

    /// The attribute of an object in the journal.
    fn attribute(&self, name: &str) -> Result<String> {
        let known = || locked(&self.journal).things.get(name).map(|it| it.0.clone());
        self.refresh()?;
        known().with_context(|| format!("{name} does not exist."))
    }

    /// The first member of a streaming group that runs.
    fn streaming_leader(&self, group: &str) -> Result<&crate::cluster::Site> {
        let groups =
            self.setting("streamingRaftGroups").split(',').filter_map(|it| it.split_once(':'));
        let members = groups.filter(|it| it.0 == group).flat_map(|it| it.1.split(':'));
        let mut members =
            members.filter_map(|alias| self.sites.iter().find(|it| it.alias == alias));
        members
            .find(|it| it.connect().is_ok())
            .with_context(|| format!("There is no Raft group {group}."))
    }

    /// Stream tables in memory, and after them those that are only on disk. A row serves two functions.
    fn stream_tables(&self, with_unloaded: bool) -> Vec<String> {
        drop(self.refresh());
        let mut all = locked(&self.shared).clone();
        all.extend(
            locked(&self.journal)
                .things
                .iter()
                .filter(|it| !it.0.contains('/'))
                .map(|(name, it)| (name.clone(), it.clone())),
        );
        let files = fs::read_dir(self.dir("persistenceDir")).into_iter().flatten().flatten();
        let files = files.filter(|it| it.path().join("index.log").exists());
        let on_disk: Vec<String> = files.map(|it| it.file_name().display().to_string()).collect();
        let loaded = all.iter().map(|(name, (group, table))| {
            let persisted = u8::from(group != NO_GROUP || on_disk.contains(name));
            format!(
                "name={name} type=REALTIME form=TABLE shared=1 loaded=1 owner=admin cachePurgeEnabled=0 \
                 persisted={persisted} columns={} rows={1} rowsInMemory={1} totalRows={1}",
                table.len(), rows(table)
            )
        });
        let unloaded = on_disk.iter().filter(|it| with_unloaded && !all.contains_key(*it));
        loaded.chain(unloaded.map(|name| format!("name={name} persisted=1 loaded=0"))).collect()
    }

    fn call_data_node(&self, name: &str, all: &Arguments) -> Result<Value> {
        let at = |at: usize| all.get(at).map_or(&Value::Void, |it| &it.1);
        let named = |name: &str| all.iter().find(|it| it.0 == name).map(|it| it.1.text());
        let (first, second) = (at(0).text(), at(1).text());
        let jobs = self.own_path("sysmgmt/jobEditlog.meta");
        let tables = |names: &str, rows: &[String]| {
            let rows = |name| {
                rows.iter().filter(move |_| ["subWorkers", "pubTables"].contains(&name)).cloned()
            };
            Value::Dictionary(
                names.split(' ').map(|it| (it.to_owned(), result_table(it, rows(it)))).collect(),
            )
        };
        Ok(match name {
            "isDataNodeInitialized" => flag(*locked(&self.is_ready)),
            "getLoadedPlugins" | "getRecentJobs" | "getRedoLogGCStat" => result_table(name, []),
            "getHaMvccRaftGroups" if self.version.as_str() >= "3.00.5" => result_table(name, []),
            "flushOLAPCache" | "flushTSDBCache" | "flushPKEYCache" => Value::Void,
            "getMarketCalendar" => self.calendar(first)?,
            "scheduleJob" => {
                append_to(
                    &jobs,
                    format!("userId=admin jobId={first} jobDesc={second}\n").as_bytes(),
                )?;
                scalar(STRING, first)
            }
            "getScheduledJobs" => {
                result_table(name, fs::read_to_string(jobs)?.lines().map(str::to_owned))
            }
            "objs" | "getStreamTables" => result_table(name, self.stream_tables(name != "objs")),
            "getStreamEngineStat" => tables("TimeSeriesEngine CrossSectionalEngine", &[]),
            "getStreamingStat" => tables(
                "pubConns subConns pubTables persistWorkers subWorkers udpPubTables",
                &self.subscription_rows(),
            ),
            "subscribeTable" | "unsubscribeTable" => {
                let row = format!(
                    "type=tcp topic={}:{}/{first}/{second}",
                    self.me.address(),
                    self.me.alias
                );
                locked(&self.topics).retain(|it| *it != row);
                locked(&self.topics).extend((name == "subscribeTable").then_some(row));
                Value::Void
            }
            "share" | "enableTableShareAndPersistence" => {
                if name != "share" {
                    ensure!(
                        !self.setting("persistenceDir").is_empty(),
                        "persistenceDir is not set."
                    );
                    append_to(&self.dir("persistenceDir").join(second).join("index.log"), b"")?;
                }
                to_void(
                    locked(&self.shared)
                        .insert(second.to_owned(), (NO_GROUP.to_owned(), at(0).table()?.clone())),
                )
            }
            "undef" => to_void(locked(&self.shared).remove(first)),
            "haStreamTable" => {
                let is_plain = matches!(at(1), Value::Table(table) if rows(table) == 0);
                ensure!(is_plain, "haStreamTable takes only an empty table that `table` has made.");
                self.streaming_leader(first)?;
                self.record(at(2).text(), first, at(1).table()?)?
            }
            "getStreamingLeader" => scalar(STRING, &self.streaming_leader(first)?.alias),
            "objByName" => self.lookup(first).map(|_| scalar(STRING, first))?,
            "getPersistenceMeta" => {
                let (group, table) = self.lookup(first)?;
                let last =
                    if group == NO_GROUP { scalar(LONG, -1) } else { scalar(LONG, rows(&table)) };
                dictionary([("lastLogSeqNum", last), ("raftGroup", scalar(INT, group))])
            }
            "database" if all.len() == 1 => self.attribute(first).map(|_| scalar(STRING, first))?,
            "database" => {
                self.refresh()?;
                ensure!(self.attribute(first).is_err(), "The database {first} already exists.");
                self.record(first, named("engine").unwrap_or("OLAP"), &Table::new())?
            }
            "existsDatabase" => self.refresh().map(|_| flag(self.attribute(first).is_ok()))?,
            "schema" => dictionary([("engineType", scalar(STRING, self.attribute(first)?))]),
            "getClusterDFSDatabases" => {
                self.refresh()?;
                let all = &locked(&self.journal).things;
                Value::Many(
                    STRING,
                    all.iter().filter(|it| it.1.1.is_empty()).map(|it| it.0.clone()).collect(),
                )
            }
            "createPartitionedTable" => {
                self.record(&format!("{first}/{}", at(2).text()), at(3).text(), at(1).table()?)?
            }
            "existsTable" => self
                .refresh()
                .map(|_| flag(self.attribute(&format!("{first}/{second}")).is_ok()))?,
            "loadTable" => self
                .attribute(&format!("{first}/{second}"))
                .map(|_| scalar(STRING, format!("{first}/{second}")))?,
            "tableInsert" => self.insert(first, at(1).table()?)?,
            "getAllChunks" => {
                let alias = &self.me.alias;
                let is_own = |row: &String| row.split(['=', ',', ':']).any(|it| it == alias);
                let own = self.refresh().map(|_| self.chunks())?.into_iter().filter(is_own);
                result_table(name, own.map(|row| format!("{row} site={alias} type=1")))
            }
            _ => bail!("Can't recognize function name {name}"),
        })
    }

    /// A row for each subscription, with the cells of `subWorkers` and of `pubTables`.
    fn subscription_rows(&self) -> Vec<String> {
        let row = |topic: &String| {
            let mut names = topic.split('/').skip(1);
            let (table, action) = (names.next().unwrap_or(""), names.next().unwrap_or(""));
            let offset = locked(&self.shared).get(table).map_or(0, |it| rows(&it.1));
            let subscriber = self.me.address();
            format!(
                "{topic} tableName={table} subscriber={subscriber} msgOffset={offset} actions={action}"
            )
        };
        locked(&self.topics).iter().map(row).collect()
    }

    fn insert(&self, name: &str, more: &Table) -> Result<Value> {
        if let Some(own) = locked(&self.shared).get_mut(name) {
            append(&mut own.1, more);
            return Ok(scalar(INT, rows(more)));
        }
        if !name.contains('/') {
            let leader = self.streaming_leader(&self.attribute(name)?)?;
            ensure!(
                leader.alias == self.me.alias,
                "<NotLeader>{}:{}",
                leader.address(),
                leader.alias
            );
        }
        self.record(name, "", more).map(|_| scalar(INT, rows(more)))
    }

    /// The weekdays of the years in a market's file that are not in it.
    fn calendar(&self, market: &str) -> Result<Value> {
        let text = fs::read_to_string(self.server.join(format!("marketHoliday/{market}.csv")))?;
        let years = || text.lines().filter_map(|it| Some(number(it.split_once('.')?.0)));
        let (first, last) = years().min().zip(years().max()).context("The file is empty.")?;
        let closed: Vec<i32> = text.lines().flat_map(parse_day).collect();
        let days = parse_day(&format!("{first}.01.01"))?..=parse_day(&format!("{last}.12.31"))?;
        let open = days.filter(|day| (day + 3) % 7 < 5 && !closed.contains(day));
        Ok(Value::Many(DATE, open.map(|it| it.to_string()).collect()))
    }
}
