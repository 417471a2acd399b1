//! State shared by the nodes: who runs, who is the leader, and one journal of all tables.
//!
//! This is not Raft. It suffices while nodes are stopped in order and the network is intact.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::node::{Node, append_to, locked};
use crate::run::append;
use crate::value::{LONG, STRING, Table, Value, dictionary, number, scalar};

/// A line of `cluster.nodes`.
#[derive(Debug, Clone)]
pub(crate) struct Site {
    pub(crate) host: String,
    pub(crate) port: String,
    pub(crate) alias: String,
    pub(crate) mode: String,
    pub(crate) group: String,
    pub(crate) zone: String,
}

impl Site {
    pub(crate) fn parse(line: &str) -> Self {
        let mut fields = line.trim().split([':', ',']);
        let [host, port, alias, mode, group, zone] =
            [(); 6].map(|()| fields.next().unwrap_or_default().to_owned());
        Self { host, port, alias, mode, group, zone }
    }

    pub(crate) fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    pub(crate) fn connect(&self) -> Result<TcpStream> {
        let address = self.address().to_socket_addrs()?.next().context("no address")?;
        Ok(TcpStream::connect_timeout(&address, Duration::from_secs(1))?)
    }

    pub(crate) fn call(&self, function: &str, argument: &Value) -> Result<Value> {
        let (mut stream, body) = (self.connect()?, format!("function\n{function}\n1\n1"));
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        let mut request = format!("API 0 {}\n{body}", body.len()).into_bytes();
        argument.write(&mut request);
        stream.write_all(&request)?;
        let (mut stream, mut head, mut status) =
            (BufReader::new(stream), String::new(), String::new());
        stream.read_line(&mut head).and_then(|_| stream.read_line(&mut status))?;
        ensure!(status == "OK\n", "`{}` says: {}", self.alias, status.trim());
        if head.ends_with(" 0 1\n") { Ok(Value::Void) } else { Value::read(&mut stream) }
    }
}

/// Objects by name, each with one attribute and its rows. The attribute is a database's engine, a table's partitioning
/// column or a stream table's Raft group.
pub(crate) type Catalog = BTreeMap<String, (String, Table)>;

#[derive(Debug, Default)]
pub(crate) struct Journal {
    entries: Vec<Value>,
    pub(crate) things: Catalog,
}

impl Journal {
    /// The first entry of a name makes the thing; later ones add rows.
    pub(crate) fn add(&mut self, entry: Value) {
        let rows = entry.key("rows").table().cloned().unwrap_or_default();
        let thing = self.things.entry(entry.key("name").text().to_owned());
        thing
            .and_modify(|it| append(&mut it.1, &rows))
            .or_insert_with(|| (entry.key("word").text().to_owned(), rows));
        self.entries.push(entry);
    }
}

impl Node {
    pub(crate) fn with_mode(&self, mode: &'static str) -> impl Iterator<Item = &Site> {
        self.sites.iter().filter(move |it| it.mode == mode)
    }

    /// Who leads, as this node knows, and the entries from a number on.
    pub(crate) fn entries_since(&self, from: usize) -> Value {
        let journal = locked(&self.journal);
        let entries = journal.entries.iter().enumerate().skip(from);
        let entries = entries.map(|(at, it)| (at.to_string(), it.clone())).collect();
        dictionary([
            ("leader", scalar(STRING, locked(&self.leader))),
            ("entries", Value::Dictionary(entries)),
        ])
    }

    /// Appends the entries that follow its own. A controller persists them.
    pub(crate) fn append_entries(&self, told: &Value) -> Result<()> {
        let Value::Dictionary(entries) = told.key("entries") else { return Ok(()) };
        let mut journal = locked(&self.journal);
        for (at, entry) in entries {
            if usize::try_from(number(at)) == Ok(journal.entries.len()) {
                if self.me.mode == "controller" {
                    let mut bytes = Vec::new();
                    entry.write(&mut bytes);
                    append_to(&self.journal_file(), &bytes)?;
                }
                journal.add(entry.clone());
            }
        }
        Ok(())
    }

    /// Catches up with the controllers that answer. Returns them, and the first that says that it leads.
    fn catch_up(&self) -> (Vec<&Site>, Option<&Site>) {
        let (mut running, mut leader) = (Vec::new(), None);
        for site in self.with_mode("controller") {
            let from = scalar(LONG, locked(&self.journal).entries.len());
            if let Ok(told) = site.call("secondSince", &from)
                && self.append_entries(&told).is_ok()
            {
                running.push(site);
                leader =
                    leader.or_else(|| (told.key("leader").text() == site.alias).then_some(site));
            }
        }
        (running, leader)
    }

    /// A leader stays. Without one the first controller of a majority takes over.
    pub(crate) fn elect(&self) {
        let (running, leader) = self.catch_up();
        let first = running.first().copied().filter(|it| it.alias == self.me.alias);
        let leader =
            leader.or(first).filter(|_| running.len() * 2 > self.with_mode("controller").count());
        *locked(&self.leader) = leader.map(|it| it.alias.clone()).unwrap_or_default();
    }

    /// The leader, after all that it knows is known here.
    pub(crate) fn refresh(&self) -> Result<&Site> {
        self.catch_up().1.context("<ControllerNotReady>No controller leads.")
    }

    pub(crate) fn record(&self, name: &str, word: &str, rows: &Table) -> Result<Value> {
        let rows = Value::Table(rows.clone());
        let entry = dictionary([
            ("name", scalar(STRING, name)),
            ("word", scalar(STRING, word)),
            ("rows", rows),
        ]);
        self.refresh()?.call("secondWrite", &entry).context("<ControllerNotAvail>")?;
        Ok(scalar(STRING, name))
    }

    /// The leader hands an entry to every controller before it answers.
    pub(crate) fn replicate(&self, entry: &Value) -> Result<()> {
        let _turn = locked(&self.turn);
        let next = locked(&self.journal).entries.len().to_string();
        let told = dictionary([("entries", dictionary([(&next, entry.clone())]))]);
        self.append_entries(&told)?;
        for site in self.with_mode("controller").filter(|it| it.alias != self.me.alias) {
            drop(site.call("secondTake", &told));
        }
        Ok(())
    }
}
