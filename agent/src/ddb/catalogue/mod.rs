//! The catalogue of every call that Grayfin makes to DolphinDB.
//!
//! A [`Function`] has a call's name, where and by whom it may be called, since which version, what
//! it returns, and what a rollout needs it for. A [`Script`] is source text that runs on a node, a
//! [`PartialApplication`] a function whose first arguments are in its text; both list the functions
//! in them. Connections accept nothing else, and only this module can construct them: an unlisted
//! call does not compile. The table of account rights in `docs/operate/security.md` is checked
//! against the list, and so are the simulated server's responses.
//!
//! The entries follow the vendor's manual. Where that is silent, `since` is empty and the wider
//! privilege is assumed.

mod calls;
mod canary;
mod chunk_scan;
mod pipelines;

use std::fmt;

use grayfin_types::{DdbVersion, ids::NodeRole};
use serde::{Deserialize, Serialize};

use crate::ddb::{DataType, Value, Vector};

pub use calls::*;
pub use canary::*;
pub use chunk_scan::*;
pub use pipelines::*;

/// Which account a connection is made with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Account {
    /// Without a login.
    Guest,
    /// The account that only reads.
    Probe,
    /// Starts and stops data nodes, flushes caches, writes the canary's rows.
    Operate,
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Guest => "guest",
            Self::Probe => "probe",
            Self::Operate => "operate",
        })
    }
}

/// The node roles on which a function can be called.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallTarget {
    /// On every node, DolphinDB's agents included.
    Every,
    /// On every node but DolphinDB's agents.
    Members,
    /// On every controller.
    Controllers,
    /// On the leading controller.
    Leader,
    /// On data and compute nodes.
    Workers,
    DataNodes,
    ComputeNodes,
}

impl CallTarget {
    /// Whether a node of this role has the function. The caller must check leadership itself.
    pub const fn includes(self, role: NodeRole) -> bool {
        match self {
            Self::Every => true,
            Self::Members => role.is_member(),
            Self::Controllers | Self::Leader => matches!(role, NodeRole::Controller),
            Self::Workers => matches!(role, NodeRole::DataNode | NodeRole::ComputeNode),
            Self::DataNodes => matches!(role, NodeRole::DataNode),
            Self::ComputeNodes => matches!(role, NodeRole::ComputeNode),
        }
    }
}

/// The privilege that a function requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Privilege {
    /// Anybody, without a login too, even where `enableClientAuth` is on.
    Guest,
    /// Any logged-in user; guests as well, if `enableClientAuth` is off.
    User,
    /// Users granted this privilege, and administrators.
    Granted(&'static str),
    /// Administrators only.
    Administrator,
}

/// A function of DolphinDB that Grayfin calls.
#[derive(Debug)]
pub struct Function {
    pub name: &'static str,
    /// A description of the arguments that Grayfin passes.
    pub arguments: &'static str,
    /// Arguments for a test call that is safe at any time and changes nothing. `None` if there are
    /// none, or if the response could be too large.
    pub trial: Option<fn() -> Vec<Value>>,
    /// What must exist before it can be called; empty for nothing.
    pub needs: &'static str,
    /// Where it can be called.
    pub on: CallTarget,
    /// The account that Grayfin calls it with.
    pub account: Account,
    /// The privilege that this account needs.
    pub right: Privilege,
    /// The first version that has it, for each line; empty if all versions that we upgrade have
    /// it. A line that is not listed has it if it is newer than those that are.
    pub since: &'static [[u16; 4]],
    pub answer: ReturnShape,
    /// What it changes; none where it only reads.
    pub changes: Option<&'static str>,
    /// Some versions lack it regardless of `since`. Grayfin uses an alternative there.
    pub may_miss: bool,
    /// A rollout can proceed if its response is unreadable: there is a fallback, or it is only a
    /// convenience.
    pub has_fallback: bool,
    /// No failure of it blocks a rollout, not even a missing privilege.
    pub is_advisory: bool,
    /// What a rollout needs it for.
    pub purpose: &'static str,
    /// The consequence if the privilege is missing, or if the version lacks the function.
    pub without: &'static str,
    /// Private, so that only this module can construct a `Function`.
    _listed: Listed,
}

/// Proof that a function is in the list.
#[derive(Debug, Clone, Copy)]
struct Listed;

impl Function {
    /// Whether this DolphinDB version has the function.
    pub fn exists_in(&self, version: &DdbVersion) -> bool {
        let numbers = version.numbers();
        let same_line = self.since.iter().find(|since| since[..2] == numbers[..2]);
        same_line.or_else(|| self.since.iter().max()).is_none_or(|since| numbers >= *since)
    }

    /// The account to call it with on a node of this role: DolphinDB's agents know no accounts, and
    /// no password is sent where none is needed.
    pub const fn account_on(&self, role: NodeRole) -> Account {
        if matches!(role, NodeRole::DdbAgent) { Account::Guest } else { self.account }
    }
}

impl fmt::Display for Function {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// Defaults for read-only functions.
const READS: Function = Function {
    name: "",
    arguments: "",
    trial: Some(Vec::new),
    needs: "",
    on: CallTarget::Every,
    account: Account::Probe,
    right: Privilege::User,
    since: &[],
    answer: ReturnShape::Nothing,
    changes: None,
    may_miss: false,
    has_fallback: false,
    is_advisory: false,
    purpose: "",
    without: "",
    _listed: Listed,
};

/// Defaults for functions that change something.
const CHANGES: Function =
    Function { trial: None, account: Account::Operate, right: Privilege::Administrator, ..READS };

/// Finds a function by its name and arguments.
pub fn find(name: &str, arguments: &str) -> Option<&'static Function> {
    functions().find(|function| function.name == name && function.arguments == arguments)
}

/// Every function that Grayfin calls, directly or in a script.
pub fn functions() -> impl Iterator<Item = &'static Function> {
    [NODE, CLUSTER, MEMORY, PIPELINES, USED, ORDERS, CANARY_TABLE].into_iter().flatten().copied()
}

/// The return type that is expected of a function.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReturnShape {
    /// The result is ignored.
    Nothing,
    /// One value.
    One(Shape),
    /// A vector of strings.
    Texts,
    /// A vector of dates.
    Dates,
    /// One string or several; null if unset.
    Setting,
    /// A table with these columns, and perhaps others.
    Table(&'static [Column]),
    /// A dictionary with these keys, and perhaps others.
    Dictionary(&'static [Column]),
    /// A dictionary of tables. The named one has these columns, and perhaps others; without a name
    /// every table has them.
    Tables(&'static str, &'static [Column]),
}

/// The logical type of a column's or key's values. Versions differ in the exact types, and the
/// manual often does not name them, so any compatible type is accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    /// STRING, SYMBOL; also UUID.
    Text,
    /// An integer.
    Whole,
    /// Any number.
    Number,
    /// BOOL, or a number that counts as "not 0".
    Flag,
    /// A date or a time, or its text.
    Moment,
}

/// A column of a table, or a key of a dictionary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Column {
    /// Its name, matched case-insensitively.
    pub name: &'static str,
    pub shape: Shape,
    /// Some versions do not have it.
    pub may_miss: bool,
}

/// A column that every version has.
const fn column(name: &'static str, shape: Shape) -> Column {
    Column { name, shape, may_miss: false }
}

/// A column that some versions do not have.
const fn optional(name: &'static str, shape: Shape) -> Column {
    Column { name, shape, may_miss: true }
}

impl Shape {
    /// Whether values of this type are compatible with the shape. Empty columns may have any type.
    fn accepts(self, elements: &Elements) -> bool {
        if elements.count == 0 {
            return true;
        }

        let is_integer = matches!(
            elements.kind,
            DataType::Bool | DataType::Char | DataType::Short | DataType::Int | DataType::Long
        );
        match (self, elements.kind) {
            (_, DataType::Void | DataType::Any) => true,
            (Self::Text, kind) => {
                matches!(kind, DataType::Text | DataType::Symbol | DataType::Uuid)
            }
            (Self::Whole | Self::Flag, _) => is_integer,
            (Self::Number, kind) => {
                is_integer || matches!(kind, DataType::Float | DataType::Double)
            }
            (Self::Moment, DataType::Text | DataType::Symbol) => true,
            (Self::Moment, kind) => {
                (DataType::Date.code()..=DataType::Nanotimestamp.code()).contains(&kind.code())
            }
        }
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Text => "a text",
            Self::Whole => "a whole number",
            Self::Number => "a number",
            Self::Flag => "yes or no",
            Self::Moment => "a date or time",
        })
    }
}

impl fmt::Display for ReturnShape {
    /// For example `a table with jobId, endTime`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = |columns: &[Column]| {
            let required = columns.iter().filter(|column| !column.may_miss);
            required.map(|column| column.name).collect::<Vec<_>>().join(", ")
        };

        match self {
            Self::Nothing => f.write_str("any answer"),
            Self::One(shape) => shape.fmt(f),
            Self::Texts => f.write_str("texts"),
            Self::Dates => f.write_str("dates"),
            Self::Setting => f.write_str("a value or null"),
            Self::Table(columns) => write!(f, "a table with {}", names(columns)),
            Self::Dictionary(keys) if names(keys).is_empty() => f.write_str("a dictionary"),
            Self::Dictionary(keys) => write!(f, "a dictionary with {}", names(keys)),
            Self::Tables("", columns) => write!(f, "tables with {}", names(columns)),
            Self::Tables(name, _) => write!(f, "tables, one named {name}"),
        }
    }
}

impl ReturnShape {
    /// Validates a value against this return type. The error names what is missing.
    pub fn check(&self, value: &Value) -> Result<(), String> {
        self.check_schema(&ResponseSchema::from_value(value))
    }

    /// Validates a value's schema alone.
    pub fn check_schema(&self, schema: &ResponseSchema) -> Result<(), String> {
        match self {
            Self::Nothing => Ok(()),
            Self::One(shape) => {
                let is_valid =
                    matches!(schema, ResponseSchema::Scalar(found) if shape.accepts(found));
                let missing = || Err(format!("no {shape:?}").to_lowercase());
                if is_valid || schema.is_null() { Ok(()) } else { missing() }
            }
            Self::Texts => {
                let is_valid = matches!(
                    schema,
                    ResponseSchema::Scalar(elements) | ResponseSchema::Vector(elements)
                        if Shape::Text.accepts(elements)
                );
                if is_valid { Ok(()) } else { Err("no texts".to_owned()) }
            }
            Self::Dates => {
                let ResponseSchema::Vector(elements) = schema else {
                    return Err("no dates".to_owned());
                };
                let is_valid = elements.count == 0 || elements.kind == DataType::Date;
                if is_valid { Ok(()) } else { Err("no dates".to_owned()) }
            }
            Self::Setting => match schema {
                ResponseSchema::Nothing | ResponseSchema::Scalar(_) | ResponseSchema::Vector(_) => {
                    Ok(())
                }
                ResponseSchema::Matrix
                | ResponseSchema::Dictionary(_)
                | ResponseSchema::Table(_) => Err("no setting".to_owned()),
            },
            Self::Table(columns) => {
                let ResponseSchema::Table(fields) = schema else {
                    return Err("no table".to_owned());
                };
                check_table(fields, columns)
            }
            Self::Dictionary(keys) => {
                let ResponseSchema::Dictionary(fields) = schema else {
                    return Err("no dictionary".to_owned());
                };
                let has_key = |key: &Column| fields.iter().any(|entry| entry.column == key.name);
                let missing = keys.iter().find(|key| !key.may_miss && !has_key(key));
                missing.map_or(Ok(()), |key| Err(format!("no key `{}`", key.name)))
            }
            Self::Tables(name, columns) => {
                let ResponseSchema::Dictionary(fields) = schema else {
                    return Err("no dictionary".to_owned());
                };
                if name.is_empty() {
                    check_every_table(fields, columns)
                } else {
                    check_named_table(fields, name, columns)
                }
            }
        }
    }
}

fn check_named_table(
    dictionary: &[SchemaField],
    name: &str,
    columns: &[Column],
) -> Result<(), String> {
    let entry = dictionary.iter().find(|entry| entry.column == name);
    let Some(ResponseSchema::Table(table)) = entry.map(|entry| &entry.holds) else {
        return Err(format!("no table `{name}`"));
    };
    check_table(table, columns)
}

fn check_every_table(dictionary: &[SchemaField], columns: &[Column]) -> Result<(), String> {
    for entry in dictionary {
        let ResponseSchema::Table(table) = &entry.holds else {
            return Err("something that is no table".to_owned());
        };
        check_table(table, columns)?;
    }
    Ok(())
}

fn check_table(fields: &[SchemaField], columns: &[Column]) -> Result<(), String> {
    for column in columns {
        match ResponseSchema::find(fields, column.name) {
            None if column.may_miss => {}
            None => return Err(format!("no column `{}`", column.name)),
            Some(ResponseSchema::Vector(values)) if column.shape.accepts(values) => {}
            Some(ResponseSchema::Vector(values)) => {
                let name = column.name;
                let kind = values.kind;
                let shape = column.shape;
                return Err(format!("a column `{name}` of {kind:?} instead of {shape:?}"));
            }
            Some(_) => return Err(format!("a column `{}` that is no vector", column.name)),
        }
    }
    Ok(())
}

/// The maximum number of column names or keys that are displayed.
const NAMES_MAX: usize = 12;

/// The structure of a response, without its values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ResponseSchema {
    /// No object.
    Nothing,
    /// One value.
    Scalar(Elements),
    /// A vector, a pair or a set.
    Vector(Elements),
    Matrix,
    /// A dictionary by its keys.
    Dictionary(Vec<SchemaField>),
    /// A table by its columns.
    Table(Vec<SchemaField>),
}

/// Values of one type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Elements {
    pub kind: DataType,
    pub count: usize,
    /// For a scalar: it is null or an empty string.
    #[serde(default)]
    pub null: bool,
}

/// A table column or dictionary key of a [`ResponseSchema`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SchemaField {
    /// The column name or key.
    pub column: String,
    pub holds: ResponseSchema,
}

impl Elements {
    fn from_vector(vector: &Vector) -> Self {
        Self { kind: vector.kind, count: vector.len(), null: false }
    }
}

impl ResponseSchema {
    pub fn from_value(value: &Value) -> Self {
        match value {
            Value::Nothing => Self::Nothing,
            Value::Scalar(vector) => {
                Self::Scalar(Elements { null: value.is_null(), ..Elements::from_vector(vector) })
            }
            Value::Vector(vector) => Self::Vector(Elements::from_vector(vector)),
            Value::Matrix => Self::Matrix,
            Value::Dictionary(dictionary) => {
                let entry = |index| SchemaField {
                    column: dictionary.keys.text_at(index).unwrap_or_default().into_owned(),
                    holds: Self::from_element(&dictionary.values, index),
                };
                Self::Dictionary((0..dictionary.keys.len()).map(entry).collect())
            }
            Value::Table(table) => {
                let column = |(name, vector): &(String, Vector)| SchemaField {
                    column: name.clone(),
                    holds: Self::Vector(Elements::from_vector(vector)),
                };
                Self::Table(table.columns.iter().map(column).collect())
            }
        }
    }

    fn from_element(values: &Vector, index: usize) -> Self {
        let scalar = || Self::Scalar(Elements { kind: values.kind, count: 1, null: false });
        values.value(index).map_or_else(scalar, Self::from_value)
    }

    /// Whether the response is absent or a null scalar.
    pub const fn is_null(&self) -> bool {
        matches!(self, Self::Nothing | Self::Scalar(Elements { null: true, .. }))
    }

    /// Finds a column or a key: exactly, or else case-insensitively, because versions differ in
    /// case.
    pub fn find<'a>(entries: &'a [SchemaField], name: &str) -> Option<&'a Self> {
        let exact = entries.iter().find(|entry| entry.column == name);
        let ignoring_case = || entries.iter().find(|entry| entry.column.eq_ignore_ascii_case(name));
        exact.or_else(ignoring_case).map(|entry| &entry.holds)
    }
}

impl fmt::Display for ResponseSchema {
    /// For example `a table with jobId, endTime`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = |entries: &[SchemaField]| {
            let first = entries.iter().take(NAMES_MAX).map(|entry| entry.column.as_str());
            let first = first.collect::<Vec<_>>().join(", ");
            match entries.len().checked_sub(NAMES_MAX) {
                Some(omitted) if omitted > 0 => format!("{first} and {omitted} more"),
                Some(_) | None => first,
            }
        };

        match self {
            Self::Nothing => f.write_str("nothing"),
            Self::Scalar(Elements { null: true, .. }) => f.write_str("null"),
            Self::Scalar(scalar) => write!(f, "one {:?}", scalar.kind),
            Self::Vector(vector) => write!(f, "{} of {:?}", vector.count, vector.kind),
            Self::Matrix => f.write_str("a matrix"),
            Self::Dictionary(keys) if keys.is_empty() => f.write_str("an empty dictionary"),
            Self::Dictionary(keys) => write!(f, "a dictionary with {}", names(keys)),
            Self::Table(columns) => write!(f, "a table with {}", names(columns)),
        }
    }
}

/// A script, with the functions in it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Script {
    source: String,
    /// The script's main function comes first.
    calls: Vec<&'static str>,
    /// The account to run it with.
    pub account: Account,
}

/// A function whose first arguments are part of its text.
#[derive(Debug, Clone)]
pub struct PartialApplication {
    /// The function that is called.
    pub function: &'static Function,
    text: String,
    calls: Vec<&'static str>,
}

fn function_names(function: &'static Function, others: &[&'static Function]) -> Vec<&'static str> {
    std::iter::once(&function).chain(others).map(|function| function.name).collect()
}

impl Script {
    /// Private: only the catalogue constructs scripts.
    fn new(
        function: &'static Function,
        others: &[&'static Function],
        source: impl Into<String>,
    ) -> Self {
        let calls = function_names(function, others);
        Self { source: source.into(), calls, account: function.account }
    }

    pub fn source(&self) -> &str {
        &self.source
    }

    /// The functions in it that are in the catalogue.
    pub fn calls(&self) -> &[&'static str] {
        &self.calls
    }
}

impl PartialApplication {
    /// Private: only the catalogue constructs partial applications.
    fn new(function: &'static Function, others: &[&'static Function], text: String) -> Self {
        Self { function, text, calls: function_names(function, others) }
    }

    /// The text that is sent in place of the function's name.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// The functions in it that are in the catalogue.
    pub fn calls(&self) -> &[&'static str] {
        &self.calls
    }
}

#[cfg(test)]
mod tests;
