//! Renders borderless tables with aligned columns, upper-case headings and right-aligned numbers.

use unicode_width::UnicodeWidthStr;

use crate::quote::printable;

/// A column of a table of `T`.
pub struct Column<T> {
    /// The heading, in upper case.
    pub title: &'static str,
    /// Whether cells are right-aligned.
    pub right: bool,
    /// Whether the column appears only with `-o wide`.
    pub wide: bool,
    /// Whether the column appears only if one of its cells has text.
    pub optional: bool,
    /// Formatter of a row's cell.
    pub cell: fn(&T) -> String,
}

impl<T> Column<T> {
    /// Creates a left-aligned column.
    pub const fn text(title: &'static str, cell: fn(&T) -> String) -> Column<T> {
        Column { title, right: false, wide: false, optional: false, cell }
    }

    /// Creates a right-aligned column.
    pub const fn number(title: &'static str, cell: fn(&T) -> String) -> Column<T> {
        Column { title, right: true, wide: false, optional: false, cell }
    }

    /// Restricts the column to `-o wide`.
    #[must_use]
    pub const fn wide(mut self) -> Column<T> {
        self.wide = true;
        self
    }

    /// Hides the column while all its cells are empty.
    #[must_use]
    pub const fn optional(mut self) -> Column<T> {
        self.optional = true;
        self
    }
}

/// Separator between columns.
const GAP: &str = "  ";

/// Renders the table, ending each line with a newline. An empty table has only headings.
/// Control characters in cells are escaped.
pub fn render<T>(columns: &[Column<T>], items: &[T], wide: bool, headers: bool) -> String {
    let has_text = |column: &Column<T>| items.iter().any(|item| !(column.cell)(item).is_empty());
    let is_shown = |it: &&Column<T>| (wide || !it.wide) && (!it.optional || has_text(it));
    let columns: Vec<&Column<T>> = columns.iter().filter(is_shown).collect();
    let mut rows: Vec<Vec<String>> = Vec::with_capacity(items.len() + 1);
    if headers {
        rows.push(columns.iter().map(|column| column.title.to_owned()).collect());
    }
    let cells = |item| columns.iter().map(|column| printable(&(column.cell)(item))).collect();
    rows.extend(items.iter().map(cells));
    let width = |column: usize| rows.iter().map(|row| row[column].width()).max();
    let widths: Vec<usize> = (0..columns.len()).map(|column| width(column).unwrap_or(0)).collect();
    let mut out = String::new();
    for row in &rows {
        let mut line = String::new();
        for ((cell, column), width) in row.iter().zip(&columns).zip(&widths) {
            let padding = " ".repeat(width - cell.width());
            match column.right {
                true => line.push_str(&format!("{padding}{cell}{GAP}")),
                false => line.push_str(&format!("{cell}{padding}{GAP}")),
            }
        }
        out.push_str(line.trim_end());
        out.push('\n');
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLUMNS: &[Column<(&str, u64)>] = &[
        Column::text("NAME", |item| item.0.to_owned()),
        Column::number("SIZE", |item| item.1.to_string()),
        Column::text("MORE", |item: &(&str, u64)| format!("<{}>", item.0)).wide(),
    ];

    #[test]
    fn columns_are_padded_and_numbers_right_aligned() {
        let items = [("a", 5), ("größer", 12_345), ("東京", 7)];
        let expected = "NAME     SIZE\na           5\ngrößer  12345\n東京        7\n";
        assert_eq!(render(COLUMNS, &items, false, true), expected);
    }

    #[test]
    fn cells_cannot_control_the_terminal() {
        assert_eq!(render(COLUMNS, &[("\x1b", 5)], false, false), "\\u{1b}  5\n");
    }

    #[test]
    fn wide_adds_columns_and_headers_are_optional() {
        let items = [("a", 5)];
        assert_eq!(render(COLUMNS, &items, true, false), "a  5  <a>\n");
        assert_eq!(render(COLUMNS, &[], true, true), "NAME  SIZE  MORE\n");
    }

    #[test]
    fn an_optional_column_needs_a_cell_with_text() {
        const NAMES: &[Column<&str>] = &[
            Column::text("A", |_| "a".to_owned()),
            Column::text("B", |name: &&str| (*name).to_owned()).optional(),
        ];
        assert_eq!(render(NAMES, &[""], true, true), "A\na\n");
        assert_eq!(render(NAMES, &["", "b"], false, true), "A  B\na\na  b\n");
    }
}
