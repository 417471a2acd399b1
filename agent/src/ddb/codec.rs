//! The wire format of DolphinDB's API: replies are read, requests are written.

use std::{collections::HashMap, future::Future, io, pin::Pin, sync::Arc};

use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};

use crate::ddb::{
    ReplyLimits,
    values::{Data, DataType, Dictionary, NULL, NULL_REAL, Table, Value, Vector, widen},
};

/// The maximum bytes per read, so that memory grows with the data that has arrived, not with the
/// announced size.
const STRIDE: usize = 64 * 1024;
/// The memory that a `String` takes besides its text.
const TEXT_COST: usize = size_of::<String>();
/// The budget charged per element of a VOID vector. It is high, because no data has to arrive for
/// it.
const VOID_COST: usize = 256;
/// The length of a formatted UUID.
const UUID_LENGTH: usize = 36;
/// Set in a type byte: an array vector of the type.
const ARRAY_BIT: u8 = 64;
/// Set in the type byte of a SYMBOL vector that includes its symbol base.
const SYMBOL_BASE_BIT: u8 = 128;

/// Why a DolphinDB reply could not be decoded.
#[derive(Debug)]
pub(super) enum DecodeError {
    /// The stream broke.
    Io(io::Error),
    /// The bytes violate the protocol, or exceed a limit.
    Bad(String),
}

impl From<io::Error> for DecodeError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Decodes one object of a reply from a buffer, as tests do with hostile input. The error describes
/// what is wrong.
pub async fn decode(
    mut bytes: &[u8],
    is_little_endian: bool,
    limits: &ReplyLimits,
) -> Result<Value, String> {
    Decoder::new(&mut bytes, is_little_endian, limits).read_object(0).await.map_err(|fault| {
        match fault {
            DecodeError::Io(error) => error.to_string(),
            DecodeError::Bad(message) => message,
        }
    })
}

fn malformed<T>(message: impl Into<String>) -> Result<T, DecodeError> {
    Err(DecodeError::Bad(message.into()))
}

/// Reads one reply's objects.
pub(super) struct Decoder<'a, R> {
    reader: &'a mut R,
    is_little_endian: bool,
    limits: &'a ReplyLimits,
    /// Bytes of memory left for this reply.
    budget: usize,
    /// Symbol bases of the table that is being read.
    symbol_bases: HashMap<i32, Arc<Vec<String>>>,
}

pub(super) type Boxed<'f, T> = Pin<Box<dyn Future<Output = Result<T, DecodeError>> + Send + 'f>>;

impl<'a, R: AsyncBufRead + Unpin + Send> Decoder<'a, R> {
    pub(super) fn new(reader: &'a mut R, is_little_endian: bool, limits: &'a ReplyLimits) -> Self {
        Self {
            reader,
            is_little_endian,
            limits,
            budget: limits.reply_bytes,
            symbol_bases: HashMap::new(),
        }
    }

    /// Takes memory from the budget.
    fn charge(&mut self, bytes: usize) -> Result<(), DecodeError> {
        match self.budget.checked_sub(bytes) {
            Some(remaining) => {
                self.budget = remaining;
                Ok(())
            }
            None => malformed(format!("it is larger than {} bytes", self.limits.reply_bytes)),
        }
    }

    /// Reads one object, including its type header.
    pub(super) fn read_object(&mut self, depth: usize) -> Boxed<'_, Value> {
        Box::pin(async move {
            if depth >= self.limits.depth {
                return malformed(format!(
                    "objects are nested more than {} deep",
                    self.limits.depth
                ));
            }

            let (code, form) = self.read_type_header().await?;
            match form {
                0 => Ok(Value::Scalar(self.read_scalar(code).await?)),
                // A vector or a pair.
                1 | 2 => Ok(Value::Vector(self.read_vector(code, depth).await?)),
                3 => self.skip_matrix(depth).await,
                // A set.
                4 => Ok(Value::Vector(self.read_nested_vector(depth).await?)),
                5 => Ok(Value::Dictionary(Box::new(self.read_dictionary(depth).await?))),
                6 => Ok(Value::Table(self.read_table(depth).await?)),
                other => malformed(format!("unknown form {other}")),
            }
        })
    }

    /// Reads `N` bytes and returns them in little-endian order.
    async fn read_le_bytes<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let mut bytes = [0; N];
        self.reader.read_exact(&mut bytes).await?;
        if !self.is_little_endian {
            bytes.reverse();
        }
        Ok(bytes)
    }

    /// Reads an object's type header: data type and form.
    async fn read_type_header(&mut self) -> Result<(u8, u8), DecodeError> {
        let [code, form]: [u8; 2] = self.read_le_bytes().await?;
        Ok((code, form))
    }

    async fn read_i32(&mut self) -> Result<i32, DecodeError> {
        Ok(i32::from_le_bytes(self.read_le_bytes().await?))
    }

    /// Reads a count that must not be negative.
    async fn read_count(&mut self, unit: &str) -> Result<usize, DecodeError> {
        let count = self.read_i32().await?;
        usize::try_from(count).or_else(|_| malformed(format!("{count} {unit}")))
    }

    fn parse_data_type(code: u8) -> Result<DataType, DecodeError> {
        DataType::from_code(code).map_or_else(|| malformed(format!("unknown type {code}")), Ok)
    }

    /// Reads a scalar after its type header.
    async fn read_scalar(&mut self, code: u8) -> Result<Vector, DecodeError> {
        let kind = Self::parse_data_type(code)?;
        self.skip_scale(kind).await?;
        let data = if kind == DataType::Function {
            // One byte says what sort of function it is.
            self.read_bytes(1).await?;
            Data::Text(vec![self.read_string().await?])
        } else if kind == DataType::Any {
            return malformed("a scalar of type ANY");
        } else if kind == DataType::Void {
            // Unlike an element of a VOID vector, the scalar has a byte.
            Data::Whole(self.read_fixed(1, |[_]| NULL).await?)
        } else {
            self.read_elements(kind, 1, 0).await?
        };
        Ok(Vector { kind, data })
    }

    /// Decimals carry their scale in front of their values.
    async fn skip_scale(&mut self, kind: DataType) -> Result<(), DecodeError> {
        if matches!(kind, DataType::Decimal32 | DataType::Decimal64 | DataType::Decimal128) {
            self.read_i32().await?;
        }
        Ok(())
    }

    /// Reads a nested vector with its type header, such as a column, labels or keys.
    async fn read_nested_vector(&mut self, depth: usize) -> Result<Vector, DecodeError> {
        let (code, form) = self.read_type_header().await?;
        if form != 1 {
            return malformed(format!("form {form} where a vector must be"));
        }
        self.read_vector(code, depth).await
    }

    /// Reads rows, columns and the elements of a vector.
    async fn read_vector(&mut self, code: u8, depth: usize) -> Result<Vector, DecodeError> {
        let rows = self.read_count("rows").await?;
        let columns = self.read_count("columns").await?;
        self.read_vector_body(code, rows, columns, depth).await
    }

    /// Reads the elements of a vector whose size has been read. `columns` is no width: for tuples
    /// and array vectors it counts nested elements.
    async fn read_vector_body(
        &mut self,
        code: u8,
        rows: usize,
        columns: usize,
        depth: usize,
    ) -> Result<Vector, DecodeError> {
        if code & SYMBOL_BASE_BIT != 0 {
            return if code == SYMBOL_BASE_BIT | DataType::Symbol.code() {
                self.read_symbols(rows).await
            } else {
                malformed(format!("unknown type {code}"))
            };
        }
        if code & ARRAY_BIT != 0 {
            let kind = Self::parse_data_type(code & !ARRAY_BIT)?;
            self.skip_scale(kind).await?;
            self.skip_array_vector(kind, rows, columns).await?;
            return Ok(Vector { kind, data: Data::Unread(rows) });
        }

        let kind = Self::parse_data_type(code)?;
        self.skip_scale(kind).await?;
        let data = self.read_elements(kind, rows, depth).await?;
        Ok(Vector { kind, data })
    }

    async fn read_elements(
        &mut self,
        kind: DataType,
        count: usize,
        depth: usize,
    ) -> Result<Data, DecodeError> {
        Ok(match kind {
            DataType::Void => {
                // No bytes follow, so only the budget bounds the allocation.
                self.charge(count.saturating_mul(VOID_COST))?;
                Data::Whole(vec![NULL; count])
            }
            DataType::Bool => {
                let flag = |[byte]: [u8; 1]| if byte == 128 { NULL } else { (byte != 0).into() };
                Data::Whole(self.read_fixed(count, flag).await?)
            }
            DataType::Char => {
                let number = |bytes| widen(i8::from_le_bytes(bytes), i8::MIN);
                Data::Whole(self.read_fixed(count, number).await?)
            }
            DataType::Short => {
                let number = |bytes| widen(i16::from_le_bytes(bytes), i16::MIN);
                Data::Whole(self.read_fixed(count, number).await?)
            }
            DataType::Int
            | DataType::Date
            | DataType::Month
            | DataType::Time
            | DataType::Minute
            | DataType::Second
            | DataType::Datetime
            | DataType::DateHour => {
                let number = |bytes| widen(i32::from_le_bytes(bytes), i32::MIN);
                Data::Whole(self.read_fixed(count, number).await?)
            }
            DataType::Long | DataType::Timestamp | DataType::Nanotime | DataType::Nanotimestamp => {
                Data::Whole(self.read_fixed(count, i64::from_le_bytes).await?)
            }
            DataType::Float => Data::Real(self.read_fixed(count, widen_float).await?),
            DataType::Double => Data::Real(self.read_fixed(count, f64::from_le_bytes).await?),
            DataType::Symbol | DataType::Text => Data::Text(self.read_strings(count).await?),
            DataType::Uuid => {
                let ids = self.read_fixed(count, u128::from_le_bytes).await?;
                self.charge(count.saturating_mul(TEXT_COST + UUID_LENGTH))?;
                Data::Text(ids.into_iter().map(format_uuid).collect())
            }
            DataType::Any => {
                let mut values = Vec::new();
                for _ in 0..count {
                    self.charge(size_of::<Value>())?;
                    values.push(self.read_object(depth + 1).await?);
                }
                Data::Any(values)
            }
            DataType::Blob => {
                for _ in 0..count {
                    let length = self.read_count("bytes").await?;
                    self.charge(size_of::<i32>())?;
                    self.read_bytes(length).await?;
                }
                Data::Unread(count)
            }
            DataType::Decimal32 => self.skip_elements(count, 4).await?,
            DataType::Decimal64 | DataType::Duration => self.skip_elements(count, 8).await?,
            DataType::Decimal128
            | DataType::IpAddr
            | DataType::Int128
            | DataType::Complex
            | DataType::Point => self.skip_elements(count, 16).await?,
            DataType::Function => return malformed("a vector of functions"),
        })
    }

    /// Skips `count` elements of `width` bytes each.
    async fn skip_elements(&mut self, count: usize, width: usize) -> Result<Data, DecodeError> {
        self.read_bytes(count.saturating_mul(width)).await?;
        Ok(Data::Unread(count))
    }

    /// Reads elements of `N` bytes. `convert` gets them in little-endian order.
    async fn read_fixed<const N: usize, T>(
        &mut self,
        count: usize,
        convert: fn([u8; N]) -> T,
    ) -> Result<Vec<T>, DecodeError> {
        let mut values = Vec::new();
        let mut buffer = vec![0; STRIDE.min(count.saturating_mul(N))];
        let mut remaining = count;
        while remaining > 0 {
            let batch_len = remaining.min(STRIDE / N);
            self.charge(batch_len * size_of::<T>())?;
            let Some(bytes) = buffer.get_mut(..batch_len * N) else {
                return malformed("an empty buffer");
            };
            self.reader.read_exact(bytes).await?;

            let (chunks, _) = bytes.as_chunks_mut::<N>();
            if !self.is_little_endian {
                chunks.iter_mut().for_each(|chunk| chunk.reverse());
            }
            values.reserve(batch_len);
            values.extend(chunks.iter().map(|chunk| convert(*chunk)));
            remaining -= batch_len;
        }
        Ok(values)
    }

    async fn read_bytes(&mut self, count: usize) -> Result<Vec<u8>, DecodeError> {
        self.read_fixed(count, |[byte]| byte).await
    }

    /// Reads a NUL-terminated string.
    async fn read_string(&mut self) -> Result<String, DecodeError> {
        let mut bytes = Vec::new();
        self.charge(TEXT_COST)?;
        loop {
            let buffer = self.reader.fill_buf().await?;
            if buffer.is_empty() {
                return Err(DecodeError::Io(io::ErrorKind::UnexpectedEof.into()));
            }

            let end = buffer.iter().position(|&byte| byte == 0);
            let part = buffer.get(..end.unwrap_or(buffer.len())).unwrap_or_default();
            let length = part.len();
            if self.budget < length {
                return malformed(format!("it is larger than {} bytes", self.limits.reply_bytes));
            }

            self.budget -= length;
            bytes.extend_from_slice(part);
            self.reader.consume(length + usize::from(end.is_some()));
            if end.is_some() {
                // Names and paths may be in any encoding; invalid UTF-8 must not fail the reply.
                return Ok(String::from_utf8(bytes).unwrap_or_else(|error| {
                    String::from_utf8_lossy(error.as_bytes()).into_owned()
                }));
            }
        }
    }

    async fn read_strings(&mut self, count: usize) -> Result<Vec<String>, DecodeError> {
        let mut texts = Vec::new();
        for _ in 0..count {
            texts.push(self.read_string().await?);
        }
        Ok(texts)
    }

    /// Reads a SYMBOL vector: a list of strings (the base), then one index into it per row. A base
    /// of size 0 refers to an earlier base with the same id.
    async fn read_symbols(&mut self, rows: usize) -> Result<Vector, DecodeError> {
        let id = self.read_i32().await?;
        let size = self.read_count("symbols").await?;
        let cached = self.symbol_bases.get(&id).filter(|_| size == 0).cloned();
        let base = match cached {
            Some(base) => base,
            None => {
                let base = Arc::new(self.read_strings(size).await?);
                // Charge for the map entry, so that even empty bases use up the reply's budget.
                self.charge(64)?;
                self.symbol_bases.insert(id, Arc::clone(&base));
                base
            }
        };

        let mut texts = Vec::new();
        for index in self.read_fixed(rows, u32::from_le_bytes).await? {
            let Some(text) = base.get(index as usize) else {
                return malformed(format!("symbol {index} of a base of {}", base.len()));
            };
            self.charge(TEXT_COST + text.len())?;
            texts.push(text.clone());
        }
        Ok(Vector { kind: DataType::Symbol, data: Data::Text(texts) })
    }

    /// Skips an array vector: blocks of row counts and values.
    async fn skip_array_vector(
        &mut self,
        kind: DataType,
        rows: usize,
        cells: usize,
    ) -> Result<(), DecodeError> {
        let mut rows = rows;
        let mut cells_left = cells;
        while rows > 0 {
            if matches!(
                kind,
                DataType::Text
                    | DataType::Symbol
                    | DataType::Any
                    | DataType::Blob
                    | DataType::Function
            ) {
                return malformed(format!("an array vector of type {}", kind.code()));
            }

            let block = usize::from(u16::from_le_bytes(self.read_le_bytes().await?));
            if block == 0 || block > rows {
                return malformed(format!("an array block of {block} rows"));
            }

            // The width of each count in bytes, and one unused byte.
            let mut head = [0; 2];
            self.reader.read_exact(&mut head).await?;
            let counts: Vec<u32> = match head[0] {
                1 => self.read_fixed(block, |[byte]| u32::from(byte)).await?,
                2 => self.read_fixed(block, |bytes| u32::from(u16::from_le_bytes(bytes))).await?,
                4 => self.read_fixed(block, u32::from_le_bytes).await?,
                other => return malformed(format!("array counts of {other} bytes")),
            };

            let total = counts.iter().fold(0_usize, |sum, &n| sum.saturating_add(n as usize));
            let Some(remaining) = cells_left.checked_sub(total) else {
                return malformed(format!("more than {cells} values in an array vector"));
            };
            (rows, cells_left) = (rows - block, remaining);
            self.read_elements(kind, total, 0).await?;
        }
        Ok(())
    }

    /// Skips a matrix after its type header.
    async fn skip_matrix(&mut self, depth: usize) -> Result<Value, DecodeError> {
        let labels = self.read_bytes(1).await?.first().copied().unwrap_or(0);
        // The two low bits say whether row labels and column labels follow.
        for bit in [1, 2] {
            if labels & bit != 0 {
                self.read_nested_vector(depth).await?;
            }
        }

        let (code, form) = self.read_type_header().await?;
        let is_vector_or_matrix = form == 1 || form == 3;
        if !is_vector_or_matrix {
            return malformed(format!("form {form} inside a matrix"));
        }
        let rows = self.read_count("rows").await?;
        let columns = self.read_count("columns").await?;
        let Some(cells) = rows.checked_mul(columns) else {
            return malformed(format!("{rows} rows of {columns} columns"));
        };
        self.read_vector_body(code, cells, 1, depth).await?;
        Ok(Value::Matrix)
    }

    /// Reads a dictionary after its type header.
    async fn read_dictionary(&mut self, depth: usize) -> Result<Dictionary, DecodeError> {
        let keys = self.read_nested_vector(depth).await?;
        let values = self.read_nested_vector(depth).await?;
        if keys.len() == values.len() {
            Ok(Dictionary { keys, values })
        } else {
            malformed(format!("{} keys and {} values", keys.len(), values.len()))
        }
    }

    /// Reads a table after its type header.
    async fn read_table(&mut self, depth: usize) -> Result<Table, DecodeError> {
        let rows = self.read_count("rows").await?;
        let width = self.read_count("columns").await?;
        if width > self.limits.columns {
            return malformed(format!("{width} columns"));
        }

        // Skip the table's name.
        self.read_string().await?;
        let names = self.read_strings(width).await?;
        self.symbol_bases.clear();
        let mut columns = Vec::new();
        for name in names {
            let column = self.read_nested_vector(depth).await?;
            if column.len() != rows {
                let length = column.len();
                return malformed(format!("column `{name}` has {length} of {rows} rows"));
            }
            columns.push((name, column));
        }
        Ok(Table { rows, columns })
    }
}

/// Widens a FLOAT. The smallest one is its NULL.
fn widen_float(bytes: [u8; 4]) -> f64 {
    let number = f32::from_le_bytes(bytes);
    if number == -f32::MAX { NULL_REAL } else { number.into() }
}

/// Formats a UUID; 0 is its NULL.
fn format_uuid(id: u128) -> String {
    if id == 0 { String::new() } else { uuid::Uuid::from_u128(id).to_string() }
}

/// Forms on the wire.
const SCALAR: u8 = 0;
const VECTOR: u8 = 1;
const TABLE: u8 = 6;

/// The error for an argument type that Grayfin never sends.
const UNSUPPORTED: &str = "this type of argument is not supported";

/// Appends one argument. Fails for types and forms that Grayfin never sends.
pub(super) fn encode_value(out: &mut Vec<u8>, value: &Value) -> Result<(), &'static str> {
    match value {
        Value::Nothing => {
            out.extend([DataType::Void.code(), SCALAR, 0]);
            Ok(())
        }
        Value::Scalar(vector) => {
            out.extend([vector.kind.code(), SCALAR]);
            encode_elements(out, vector)
        }
        Value::Vector(vector) => encode_vector(out, vector),
        Value::Table(table) => encode_table(out, table),
        Value::Matrix | Value::Dictionary(_) => Err("this form of argument is not supported"),
    }
}

/// Appends a vector with its type header.
fn encode_vector(out: &mut Vec<u8>, vector: &Vector) -> Result<(), &'static str> {
    out.extend([vector.kind.code(), VECTOR]);
    out.extend(encode_count(vector.len())?);
    out.extend(1_i32.to_le_bytes());
    encode_elements(out, vector)
}

fn encode_table(out: &mut Vec<u8>, table: &Table) -> Result<(), &'static str> {
    out.extend([0, TABLE]);
    out.extend(encode_count(table.rows)?);
    out.extend(encode_count(table.columns.len())?);
    // The table has no name.
    out.push(0);
    for (name, _) in &table.columns {
        encode_string(out, name)?;
    }
    for (_, vector) in &table.columns {
        if vector.len() != table.rows {
            return Err("a column of another length than its table");
        }
        encode_vector(out, vector)?;
    }
    Ok(())
}

/// Appends the elements without a header.
fn encode_elements(out: &mut Vec<u8>, vector: &Vector) -> Result<(), &'static str> {
    match &vector.data {
        Data::Whole(numbers) => {
            numbers.iter().try_for_each(|number| encode_integer(out, vector.kind, *number))
        }
        Data::Text(texts) if vector.kind == DataType::Text => {
            texts.iter().try_for_each(|text| encode_string(out, text))
        }
        Data::Real(_) | Data::Text(_) | Data::Any(_) | Data::Unread(_) => Err(UNSUPPORTED),
    }
}

/// Appends an integer in the width of its type.
fn encode_integer(out: &mut Vec<u8>, kind: DataType, number: i64) -> Result<(), &'static str> {
    if matches!(kind, DataType::Long | DataType::Timestamp) {
        out.extend(number.to_le_bytes());
    } else if kind == DataType::Int {
        let number = i32::try_from(number).map_err(|_| "a number that is no INT")?;
        out.extend(number.to_le_bytes());
    } else if kind == DataType::Bool {
        out.push(u8::from(number != 0));
    } else {
        return Err(UNSUPPORTED);
    }
    Ok(())
}

/// Appends a NUL-terminated string.
fn encode_string(out: &mut Vec<u8>, text: &str) -> Result<(), &'static str> {
    if text.contains('\0') {
        return Err("a text with a NUL in it");
    }
    out.extend(text.as_bytes());
    out.push(0);
    Ok(())
}

fn encode_count(count: usize) -> Result<[u8; 4], &'static str> {
    i32::try_from(count).map(i32::to_le_bytes).map_err(|_| "more than 2^31 elements")
}
