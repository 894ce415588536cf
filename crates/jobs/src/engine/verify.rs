//! Compares two results of one query, for `--verify`.
//!
//! The order of the rows is ignored. Floating-point numbers may differ slightly, because the order of a sum changes its
//! last digits.

use anyhow::{Result, ensure};
use datafusion::arrow::array::{AsArray, RecordBatch};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Float64Type};
use datafusion::arrow::util::display::{ArrayFormatter, FormatOptions};

/// The relative difference up to which two floating-point numbers are equal.
const TOLERANCE: f64 = 1e-9;

/// A row, split into the values that are compared exactly and the floating-point numbers.
type Row = (Vec<String>, Vec<f64>);

/// Compares two results. If they differ, returns an error that shows one difference.
pub fn compare(first: &[RecordBatch], second: &[RecordBatch]) -> Result<()> {
    const HINT: &str =
        "this is expected only of a nondeterministic query, such as LIMIT without a full ORDER BY";

    let first = sorted_rows(first)?;
    let second = sorted_rows(second)?;
    let first_count = first.len();
    let second_count = second.len();
    ensure!(
        first_count == second_count,
        "not verified: {first_count} rows at first, {second_count} in one process; {HINT}"
    );

    for (one, other) in first.iter().zip(&second) {
        let is_near = |(a, b): (&f64, &f64)| {
            a.total_cmp(b).is_eq() || (a - b).abs() <= TOLERANCE * a.abs().max(b.abs())
        };
        let (texts, numbers) = one;
        let (other_texts, other_numbers) = other;
        let is_equal = texts == other_texts && numbers.iter().zip(other_numbers).all(is_near);
        ensure!(
            is_equal,
            "not verified: {one:?} at first, {other:?} in one process; {HINT}"
        );
    }
    Ok(())
}

fn sorted_rows(batches: &[RecordBatch]) -> Result<Vec<Row>> {
    let mut sorted = Vec::new();
    let options = FormatOptions::new().with_null("NULL");
    for batch in batches {
        let mut rows = vec![Row::default(); batch.num_rows()];
        for column in batch.columns() {
            if column.data_type().is_floating() {
                let numbers = cast(column, &DataType::Float64)?;
                for ((_, row_numbers), number) in
                    rows.iter_mut().zip(numbers.as_primitive::<Float64Type>())
                {
                    row_numbers.push(number.unwrap_or(f64::NAN));
                }
            } else {
                let values = ArrayFormatter::try_new(column, &options)?;
                for (index, (row_texts, _)) in rows.iter_mut().enumerate() {
                    row_texts.push(values.value(index).try_to_string()?);
                }
            }
        }
        sorted.extend(rows);
    }

    sorted.sort_by(|(a_texts, a_numbers), (b_texts, b_numbers)| {
        let orderings = a_numbers.iter().zip(b_numbers).map(|(a, b)| a.total_cmp(b));
        orderings.fold(a_texts.cmp(b_texts), std::cmp::Ordering::then)
    });
    Ok(sorted)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use datafusion::arrow::array::{ArrayRef, Float64Array, StringArray};

    use super::*;

    fn result(rows: &[(&str, f64)]) -> [RecordBatch; 1] {
        let names: ArrayRef = Arc::new(StringArray::from_iter_values(rows.iter().map(|row| row.0)));
        let sums: ArrayRef = Arc::new(Float64Array::from_iter_values(rows.iter().map(|row| row.1)));
        [RecordBatch::try_from_iter([("name", names), ("sum", sums)]).expect("a batch")]
    }

    #[test]
    fn only_row_order_and_float_rounding_may_differ() {
        let first = result(&[("a", 0.1 + 0.2), ("b", 2.0)]);
        assert!(compare(&first, &result(&[("b", 2.0), ("a", 0.3)])).is_ok());
        assert!(compare(&first, &result(&[("b", 2.001), ("a", 0.3)])).is_err());
        assert!(compare(&first, &result(&[("c", 2.0), ("a", 0.3)])).is_err());
        assert!(compare(&first, &result(&[("a", 0.3)])).is_err());
    }
}
