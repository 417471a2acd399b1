//! Values as nodes send them, by column, as far as Grayfin reads them.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

/// DolphinDB's integer NULL.
pub(super) const NULL: i64 = i64::MIN;
/// DolphinDB's floating-point NULL.
pub(super) const NULL_REAL: f64 = -f64::MAX;

/// Elements, keys or columns in an excerpt.
const EXCERPT_ITEMS: usize = 5;
/// Characters of an excerpt.
const EXCERPT_LETTERS: usize = 200;

/// The elements of a vector.
#[derive(Debug, Clone, PartialEq)]
pub enum Data {
    /// BOOL, integers, and times in their type's own unit. The minimum value is NULL.
    Whole(Vec<i64>),
    /// FLOAT and DOUBLE.
    Real(Vec<f64>),
    /// STRING, SYMBOL, function names, and UUIDs as text. NULL is empty.
    Text(Vec<String>),
    /// ANY: each element has a type of its own.
    Any(Vec<Value>),
    /// The element count of a type that is skipped, like decimals and array vectors.
    Unread(usize),
}

/// A DolphinDB vector: values of one data type.
#[derive(Debug, Clone, PartialEq)]
pub struct Vector {
    /// The type of the elements.
    pub kind: DataType,
    /// The elements.
    pub data: Data,
}

/// A DolphinDB dictionary.
#[derive(Debug, Clone, PartialEq)]
pub struct Dictionary {
    /// The keys, in wire order.
    pub keys: Vector,
    /// One value per key.
    pub values: Vector,
}

/// A table; every column has `rows` elements.
#[derive(Debug, Clone, PartialEq)]
pub struct Table {
    pub rows: usize,
    /// Names and columns.
    pub columns: Vec<(String, Vector)>,
}

/// A node's response.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    /// The node sent no object.
    Nothing,
    /// A scalar, stored as a vector of one element.
    Scalar(Vector),
    /// A vector, a pair or a set.
    Vector(Vector),
    /// A matrix. Its contents are skipped.
    Matrix,
    Dictionary(Box<Dictionary>),
    Table(Table),
}

impl Vector {
    /// Creates a STRING vector.
    pub fn text<S: Into<String>>(texts: impl IntoIterator<Item = S>) -> Self {
        let texts = texts.into_iter().map(Into::into).collect();
        Self { kind: DataType::Text, data: Data::Text(texts) }
    }

    /// Creates an INT vector.
    pub fn int(values: Vec<i32>) -> Self {
        let values = values.into_iter().map(|value| widen(value, i32::MIN)).collect();
        Self { kind: DataType::Int, data: Data::Whole(values) }
    }

    /// Creates a LONG vector.
    pub const fn long(values: Vec<i64>) -> Self {
        Self { kind: DataType::Long, data: Data::Whole(values) }
    }

    /// Creates a TIMESTAMP vector: milliseconds since the Unix epoch.
    pub const fn timestamp(values: Vec<i64>) -> Self {
        Self { kind: DataType::Timestamp, data: Data::Whole(values) }
    }

    pub const fn len(&self) -> usize {
        match &self.data {
            Data::Whole(numbers) => numbers.len(),
            Data::Real(numbers) => numbers.len(),
            Data::Text(texts) => texts.len(),
            Data::Any(values) => values.len(),
            Data::Unread(count) => *count,
        }
    }

    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether an element is NULL, an empty string, or out of range.
    pub fn is_null(&self, index: usize) -> bool {
        match &self.data {
            Data::Whole(numbers) => numbers.get(index).is_none_or(|number| *number == NULL),
            Data::Real(numbers) => numbers.get(index).is_none_or(|number| *number == NULL_REAL),
            Data::Text(texts) => texts.get(index).is_none_or(String::is_empty),
            Data::Any(values) => values.get(index).is_none_or(Value::is_null),
            // It may have a value.
            Data::Unread(count) => index >= *count,
        }
    }

    /// Borrows a string element; `None` for other types.
    pub fn str(&self, index: usize) -> Option<&str> {
        match &self.data {
            Data::Text(texts) => texts.get(index).map(String::as_str),
            Data::Any(values) => values.get(index)?.scalar()?.str(0),
            Data::Whole(_) | Data::Real(_) | Data::Unread(_) => None,
        }
    }

    /// Returns an integer element; `None` for other types.
    fn strict_integer(&self, index: usize) -> Option<i64> {
        match &self.data {
            Data::Whole(numbers) => numbers.get(index).copied().filter(|number| *number != NULL),
            Data::Any(values) => values.get(index)?.scalar()?.strict_integer(0),
            Data::Real(_) | Data::Text(_) | Data::Unread(_) => None,
        }
    }

    /// Returns a floating-point element; `None` for other types.
    fn strict_float(&self, index: usize) -> Option<f64> {
        match &self.data {
            Data::Real(numbers) => {
                numbers.get(index).copied().filter(|number| *number != NULL_REAL)
            }
            Data::Any(values) => values.get(index)?.scalar()?.strict_float(0),
            Data::Whole(_) | Data::Text(_) | Data::Unread(_) => None,
        }
    }

    /// Returns a string, UUID or integer element as text. `None` for NULL and other types.
    pub fn text_at(&self, index: usize) -> Option<Cow<'_, str>> {
        let text = self.str(index).map(Cow::Borrowed);
        text.or_else(|| Some(Cow::Owned(self.strict_integer(index)?.to_string())))
    }

    /// Returns an element as an integer. BOOL counts as 0 and 1; a string is parsed.
    pub fn integer(&self, index: usize) -> Option<i64> {
        self.strict_integer(index).or_else(|| self.str(index)?.trim().parse().ok())
    }

    /// Returns an element as a number.
    pub fn number(&self, index: usize) -> Option<f64> {
        #[expect(clippy::cast_precision_loss, reason = "figures for people and estimates")]
        let from_integer = || self.strict_integer(index).map(|number| number as f64);
        self.strict_float(index)
            .or_else(from_integer)
            .or_else(|| self.str(index)?.trim().parse().ok())
    }

    /// Returns an element as a boolean; a non-zero number is true.
    pub fn boolean(&self, index: usize) -> Option<bool> {
        match self.str(index) {
            Some("1" | "true") => Some(true),
            Some("0" | "false") => Some(false),
            Some(_) => None,
            None => self.strict_integer(index).map(|number| number != 0),
        }
    }

    /// Returns every element as text; nulls are empty.
    pub fn to_strings(&self) -> Vec<String> {
        (0..self.len()).map(|index| self.text_at(index).unwrap_or_default().into_owned()).collect()
    }

    fn excerpt(&self) -> String {
        format!("[{}]", join_truncated((0..self.len()).map(|at| self.excerpt_at(at))))
    }

    fn excerpt_at(&self, index: usize) -> String {
        let scalar_text = || {
            self.text_at(index)
                .map(Cow::into_owned)
                .or_else(|| Some(self.strict_float(index)?.to_string()))
        };
        self.value(index).map(Value::excerpt).or_else(scalar_text).unwrap_or_default()
    }

    /// Returns the element of an ANY vector as it is.
    pub fn value(&self, index: usize) -> Option<&Value> {
        if let Data::Any(values) = &self.data { values.get(index) } else { None }
    }
}

impl Table {
    /// Finds a column by exact name, else case-insensitively: the case differs between versions.
    pub fn column(&self, name: &str) -> Option<&Vector> {
        self.columns
            .iter()
            .find(|(column, _)| column == name)
            .or_else(|| self.columns.iter().find(|(column, _)| column.eq_ignore_ascii_case(name)))
            .map(|(_, vector)| vector)
    }
}

impl Dictionary {
    /// Returns the index of a key and its value.
    pub fn index_of(&self, key: &str) -> Option<usize> {
        (0..self.keys.len()).find(|&index| self.keys.str(index) == Some(key))
    }

    /// Returns the value of a key as text.
    pub fn get_text(&self, key: &str) -> Option<String> {
        self.index_of(key).and_then(|index| self.values.text_at(index)).map(Cow::into_owned)
    }

    /// Returns the value of a key as it is, if the values are of type ANY.
    pub fn value(&self, key: &str) -> Option<&Value> {
        self.index_of(key).and_then(|index| self.values.value(index))
    }
}

impl Value {
    /// Creates a STRING scalar.
    pub fn text(text: impl Into<String>) -> Self {
        Self::Scalar(Vector::text([text.into()]))
    }

    /// Creates a BOOL scalar.
    pub fn bool(value: bool) -> Self {
        Self::Scalar(Vector { kind: DataType::Bool, data: Data::Whole(vec![i64::from(value)]) })
    }

    /// Creates an INT scalar.
    pub fn int(number: i32) -> Self {
        Self::Scalar(Vector::int(vec![number]))
    }

    /// Returns the elements of a scalar or a vector.
    pub const fn vector(&self) -> Option<&Vector> {
        match self {
            Self::Scalar(vector) | Self::Vector(vector) => Some(vector),
            Self::Nothing | Self::Matrix | Self::Dictionary(_) | Self::Table(_) => None,
        }
    }

    pub const fn scalar(&self) -> Option<&Vector> {
        if let Self::Scalar(vector) = self { Some(vector) } else { None }
    }

    /// Returns a scalar as text.
    pub fn to_text(&self) -> Option<String> {
        self.scalar().and_then(|vector| vector.text_at(0)).map(Cow::into_owned)
    }

    /// Returns a scalar as an integer.
    pub fn integer(&self) -> Option<i64> {
        self.scalar().and_then(|vector| vector.integer(0))
    }

    /// Returns a scalar as a boolean.
    pub fn boolean(&self) -> Option<bool> {
        self.scalar().and_then(|vector| vector.boolean(0))
    }

    pub const fn table(&self) -> Option<&Table> {
        if let Self::Table(table) = self { Some(table) } else { None }
    }

    pub const fn dictionary(&self) -> Option<&Dictionary> {
        if let Self::Dictionary(dictionary) = self { Some(dictionary) } else { None }
    }

    /// Formats the first values on one line, to help diagnose an unreadable response.
    pub fn excerpt(&self) -> String {
        let text = match self {
            Self::Nothing => "NULL".to_owned(),
            Self::Matrix => "MATRIX".to_owned(),
            Self::Scalar(vector) => vector.excerpt_at(0),
            Self::Vector(vector) => vector.excerpt(),
            Self::Dictionary(dictionary) => {
                let Dictionary { keys, values } = &**dictionary;
                let entry =
                    |index| format!("{}={}", keys.excerpt_at(index), values.excerpt_at(index));
                format!("{{{}}}", join_truncated((0..keys.len()).map(entry)))
            }
            Self::Table(table) => {
                let column =
                    |(name, values): &(String, Vector)| format!("{name}={}", values.excerpt());
                join_truncated(table.columns.iter().map(column))
            }
        };

        let mut chars = text.chars().map(|c| if c.is_control() || c == '`' { ' ' } else { c });
        let head: String = chars.by_ref().take(EXCERPT_LETTERS).collect();
        if chars.next().is_some() { head + "…" } else { head }
    }

    /// Whether this is no object, a NULL scalar, or an empty string.
    pub fn is_null(&self) -> bool {
        matches!(self, Self::Nothing) || self.scalar().is_some_and(|vector| vector.is_null(0))
    }
}

/// Joins the first items, with an ellipsis if there are more.
fn join_truncated(mut items: impl Iterator<Item = String>) -> String {
    let mut head: Vec<String> = items.by_ref().take(EXCERPT_ITEMS).collect();
    head.extend(items.next().map(|_| "…".to_owned()));
    head.join(", ")
}

/// Widens an integer. The minimum of each type is its NULL.
pub(super) fn widen<T: Into<i64> + PartialEq>(number: T, null: T) -> i64 {
    if number == null { NULL } else { number.into() }
}

/// A data type of DolphinDB.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum DataType {
    Void = 0,
    Bool = 1,
    Char = 2,
    Short = 3,
    Int = 4,
    Long = 5,
    Date = 6,
    Month = 7,
    Time = 8,
    Minute = 9,
    Second = 10,
    Datetime = 11,
    Timestamp = 12,
    Nanotime = 13,
    Nanotimestamp = 14,
    Float = 15,
    Double = 16,
    Symbol = 17,
    Text = 18,
    Uuid = 19,
    Function = 20,
    Any = 25,
    DateHour = 28,
    IpAddr = 30,
    Int128 = 31,
    Blob = 32,
    Complex = 34,
    Point = 35,
    Duration = 36,
    Decimal32 = 37,
    Decimal64 = 38,
    Decimal128 = 39,
}

impl DataType {
    /// Every type that is read.
    const ALL: [Self; 32] = [
        Self::Void,
        Self::Bool,
        Self::Char,
        Self::Short,
        Self::Int,
        Self::Long,
        Self::Date,
        Self::Month,
        Self::Time,
        Self::Minute,
        Self::Second,
        Self::Datetime,
        Self::Timestamp,
        Self::Nanotime,
        Self::Nanotimestamp,
        Self::Float,
        Self::Double,
        Self::Symbol,
        Self::Text,
        Self::Uuid,
        Self::Function,
        Self::Any,
        Self::DateHour,
        Self::IpAddr,
        Self::Int128,
        Self::Blob,
        Self::Complex,
        Self::Point,
        Self::Duration,
        Self::Decimal32,
        Self::Decimal64,
        Self::Decimal128,
    ];

    /// Finds a type by its number on the wire.
    pub fn from_code(code: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.code() == code)
    }

    /// Returns the number on the wire.
    pub const fn code(self) -> u8 {
        self as u8
    }
}
