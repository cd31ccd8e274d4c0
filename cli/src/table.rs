//! The tables of commands.

use comfy_table::{CellAlignment, Table, presets};

/// Columns, two spaces apart, without a final newline. One whose heading begins with `>` is aligned to the right.
pub(crate) fn table<const N: usize>(
    heading: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_header(heading.map(|title| title.trim_start_matches('>')))
        .add_rows(rows);
    for (column, title) in table.column_iter_mut().zip(heading) {
        column.set_padding((0, 2));
        if title.starts_with('>') {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.trim_fmt()
}

#[cfg(test)]
mod tests {
    #[test]
    fn columns_are_as_wide_as_a_terminal_shows_them() {
        let rows = [["日本", "7", "a b"], ["x", "1000", ""]].map(|row| row.map(str::to_owned));
        assert_eq!(super::table(["id", ">n", "name"], rows), "id       n  name\n日本     7  a b\nx     1000");
    }
}
