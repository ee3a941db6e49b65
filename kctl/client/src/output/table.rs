//! Aligns the columns of a table, and fits it to a terminal.
//!
//! Long cells continue in their column. If that is not enough, the last columns get a line of their
//! own below each row.

use console::{Alignment, Term, measure_text_width, pad_str};

use super::fold::{split_pieces, wrap};
use super::terminal::measure_width;

const GAP: &str = "  ";
/// A cell of this width, such as a state with its symbol, is never broken.
const MIN_COLUMN_WIDTH: usize = 16;

pub fn render_table(table: &[Vec<String>]) -> String {
    render_within(table, measure_width(&Term::stdout()).unwrap_or(usize::MAX))
}

fn render_within(table: &[Vec<String>], width: usize) -> String {
    let widths = choose_widths(table, width);
    let mut text = String::new();
    for row in table {
        let cells: Vec<_> = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| wrap(cell, *width, *width))
            .collect();
        for index in 0..cells.iter().map(Vec::len).max().unwrap_or(1) {
            let parts = cells.iter().zip(&widths).map(|(rows, width)| {
                let part = rows.get(index).map_or("", String::as_str);
                pad_str(part, *width, Alignment::Left, None)
            });
            text += parts.collect::<Vec<_>>().join(GAP).trim_end();
            text.push('\n');
        }
        // The columns that did not fit have no width.
        let rest = row.get(widths.len()..).unwrap_or_default().join(GAP);
        if !rest.trim().is_empty() {
            text += &format!("{GAP}{GAP}{}\n", rest.trim());
        }
    }
    text
}

/// The widths of the first columns, as many as fit side by side; at least one.
fn choose_widths(table: &[Vec<String>], width: usize) -> Vec<usize> {
    let mut widths = Vec::new();
    let mut minima = Vec::new();
    for column in 0..table.iter().map(Vec::len).max().unwrap_or(0) {
        let cells = Vec::from_iter(table.iter().filter_map(|row| row.get(column)));
        let widest_cell = measure_widest(cells.iter().map(|cell| cell.as_str()));
        // A cell can be broken only between its pieces.
        let pieces = cells.iter().flat_map(|cell| split_pieces(cell));
        let widest_piece = measure_widest(pieces.map(str::trim_start));
        minima.push(widest_piece.max(MIN_COLUMN_WIDTH).min(widest_cell));
        if column > 0 && measure_row(&minima) > width {
            break;
        }
        widths.push(widest_cell);
    }

    // Narrow the widest column that is above its minimum, until the row fits.
    while !widths.is_empty() && measure_row(&widths) > width {
        let shrinkable = widths
            .iter_mut()
            .zip(&minima)
            .filter(|(width, minimum)| **width > **minimum);
        match shrinkable.map(|(width, _)| width).max() {
            Some(widest) => *widest -= 1,
            None => break,
        }
    }
    widths
}

fn measure_widest<'a>(texts: impl Iterator<Item = &'a str>) -> usize {
    texts.map(measure_text_width).max().unwrap_or(0)
}

/// The width of one or more columns, with the gaps between them.
fn measure_row(widths: &[usize]) -> usize {
    widths.iter().sum::<usize>() + (widths.len() - 1) * GAP.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_table() -> Vec<Vec<String>> {
        [
            ["ID", "WHAT", "REQUEST"],
            [
                "7",
                "gate, route pay: minute and hour",
                "6a86e738-1781-417c",
            ],
        ]
        .map(|row| row.map(str::to_owned).to_vec())
        .to_vec()
    }

    #[test]
    fn a_long_cell_continues_in_its_column() {
        let expected = "\
ID  WHAT                REQUEST
7   gate, route pay:    6a86e738-1781-417c
    minute and hour
";
        assert_eq!(render_within(&build_table(), 42), expected);
    }

    #[test]
    fn a_column_without_room_moves_below_its_row() {
        let expected = "\
ID  WHAT
    REQUEST
7   gate, route pay: minute and hour
    6a86e738-1781-417c
";
        assert_eq!(render_within(&build_table(), 38), expected);
    }
}
