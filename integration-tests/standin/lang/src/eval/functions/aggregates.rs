//! Functions that make one value of many, and arithmetic by name.

use std::cmp::Ordering;

use super::{Args, Entry};
use crate::eval::ast::Binary;
use crate::eval::ops::{self, Outcome};
use crate::value::{Cell, Type, Value};

pub(super) const FUNCTIONS: &[Entry] = &[
    ("count", 1, 1, count),
    ("size", 1, 1, |args| Ok(Value::count(args.get(0).len()))),
    ("sum", 1, 1, |args| Ok(ops::sum(&args.vector(0)?))),
    ("avg", 1, 1, average),
    ("max", 1, 1, |args| extreme(args, Ordering::Greater)),
    ("min", 1, 1, |args| extreme(args, Ordering::Less)),
    ("first", 1, 1, |args| Ok(args.vector(0)?.get(0))),
    ("last", 1, 1, |args| {
        let vector = args.vector(0)?;
        Ok(vector.get(vector.len().saturating_sub(1)))
    }),
    ("abs", 1, 1, |args| ops::map_number(args.get(0), i64::saturating_abs, f64::abs)),
    ("add", 2, 2, |args| binary(args, Binary::Add)),
    ("sub", 2, 2, |args| binary(args, Binary::Subtract)),
];

fn binary(args: &Args<'_>, operator: Binary) -> Outcome {
    ops::binary(operator, args.get(0), args.get(1), args.cells)
}

/// Counts elements that are not null; rows of a table.
fn count(args: &Args<'_>) -> Outcome {
    match args.get(0) {
        Value::Vector(vector) => {
            Ok(Value::count(vector.cells.iter().filter(|cell| !cell.is_null()).count()))
        }
        Value::Scalar(scalar) => Ok(Value::count(usize::from(!scalar.cell.is_null()))),
        other => Ok(Value::count(other.len())),
    }
}

/// Returns the mean of the numbers that are not null.
fn average(args: &Args<'_>) -> Outcome {
    let vector = args.vector(0)?;
    let cells = vector.cells.iter().filter(|cell| !cell.is_null());
    let numbers: Vec<f64> = cells.filter_map(Cell::as_f64).collect();
    let mean = numbers.iter().sum::<f64>() / numbers.len() as f64;
    Ok(Value::scalar(Type::Double, if mean.is_finite() { Cell::Real(mean) } else { Cell::Null }))
}

/// Returns the greatest or smallest element that is not null.
fn extreme(args: &Args<'_>, wanted: Ordering) -> Outcome {
    let vector = args.vector(0)?;
    let mut best: Option<Value> = None;
    for value in vector.values().filter(|value| !value.is_null()) {
        let better = match (&best, &value) {
            (None, _) => true,
            (Some(Value::Scalar(best)), Value::Scalar(new)) => {
                ops::order(new, best) == Some(wanted)
            }
            _ => return Err(args.type_error(0, "a vector of scalars")),
        };
        if better {
            best = Some(value);
        }
    }
    Ok(best.unwrap_or_else(|| Value::scalar(vector.ty, Cell::Null)))
}

#[cfg(test)]
mod tests {
    use super::super::tests::run;
    use super::*;
    use crate::value::Vector;

    fn ints() -> Value {
        Vector::new(Type::Int, vec![Cell::Int(3), Cell::Null, Cell::Int(1)]).into()
    }

    #[test]
    fn aggregates_leave_nulls_out() {
        assert_eq!(run("count", &[ints()]), Ok(Value::int(2)));
        assert_eq!(run("size", &[ints()]), Ok(Value::int(3)));
        assert_eq!(run("sum", &[ints()]), Ok(Value::long(4)));
        assert_eq!(run("avg", &[ints()]), Ok(Value::double(2.0)));
        assert_eq!(run("max", &[ints()]), Ok(Value::int(3)));
        assert_eq!(run("min", &[ints()]), Ok(Value::int(1)));
        assert_eq!(run("last", &[ints()]), Ok(Value::int(1)));
    }

    #[test]
    fn an_empty_vector_aggregates_to_null() {
        let empty = Value::Vector(Vector::empty(Type::Timestamp));
        assert_eq!(
            run("max", std::slice::from_ref(&empty)),
            Ok(Value::scalar(Type::Timestamp, Cell::Null))
        );
        assert!(run("sum", std::slice::from_ref(&empty)).unwrap().is_null());
        assert!(run("avg", &[empty]).unwrap().is_null());
    }

    #[test]
    fn arithmetic_has_names() {
        assert_eq!(run("add", &[Value::long(1), Value::long(2)]), Ok(Value::long(3)));
    }
}
