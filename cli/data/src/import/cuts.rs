//! Defines how an export shows that it is whole, and finds the inputs that are cut off.
//!
//! In `ndjson`, an export's first and last line end with spaces, which no reader of JSON sees. A
//! file without them, such as the output of `jq`, promises no end. In `tsv` every byte is data, so
//! only a cut within a line shows.

use std::io;

use coracle_cli_base::args::RecordFormat;
use coracle_cli_base::export_file::{FIRST_MARK, INCOMPLETE, LAST_MARK};

/// Start of each line of an export as `ndjson`.
const EXPORTED: &[u8] = b"{\"key\":{\"";

/// Returns 1 for the first line of an export, -1 for its last, and otherwise 0. Their sum does not
/// depend on the order, so that exports may be joined and sorted.
pub(super) fn exports_begun(format: RecordFormat, line: &[u8]) -> i64 {
    if format != RecordFormat::Ndjson || !line.starts_with(EXPORTED) {
        return 0;
    }
    let mark = &line[line.trim_ascii_end().len()..];
    let mark = mark.strip_suffix(b"\r").unwrap_or(mark);
    i64::from(mark == FIRST_MARK.as_bytes()) - i64::from(mark == LAST_MARK.as_bytes())
}

/// Fails for a line which shows that the input is cut off.
pub(super) fn check_line(format: RecordFormat, line: &[u8], has_line_end: bool) -> io::Result<()> {
    if line == INCOMPLETE.as_bytes() {
        return Err(cut_off("the export that wrote it did not finish"));
    }
    let is_cut = match format {
        _ if has_line_end => false,
        RecordFormat::Tsv | RecordFormat::Redis => !line.trim_ascii().is_empty(),
        RecordFormat::Ndjson => {
            line.starts_with(EXPORTED)
                && serde_json::from_slice::<serde::de::IgnoredAny>(line).is_err()
        }
        _ => false,
    };
    if is_cut { Err(cut_off("its last line has no line end")) } else { Ok(()) }
}

/// Fails at the end of an input that has more first lines of exports than last ones.
pub(super) fn check_end(open_exports: i64) -> io::Result<()> {
    match open_exports {
        1.. => Err(cut_off("it has the first record of an export, but not the last")),
        _ => Ok(()),
    }
}

fn cut_off(why: &str) -> io::Error {
    let text =
        format!("it seems cut off, because {why}; to import it anyway, pass --accept-cut-off");
    io::Error::new(io::ErrorKind::InvalidData, text)
}
