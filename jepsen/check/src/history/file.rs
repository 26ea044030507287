//! Reads a history from a file that any program may have written. `docs/histories.md` describes
//! the format.

use std::collections::BTreeMap;
use std::io::{self, BufRead};

use serde::de::Error;
use serde::{Deserialize, Deserializer};

use super::{Event, EventKind, History};

/// For each call, the index of its start event; `None` once it has ended.
type Starts = BTreeMap<u64, Option<usize>>;

impl History {
    /// Reads one event from each line that is not blank. An error names the line and its remedy.
    pub fn read(input: &mut dyn BufRead) -> io::Result<History> {
        let (mut events, mut starts) = (Vec::new(), Starts::new());
        let (mut line, mut number) = (Vec::new(), 0_u64);
        while input.read_until(b'\n', &mut line)? > 0 {
            number += 1;
            let invalid = |why: String| {
                io::Error::new(io::ErrorKind::InvalidData, format!("line {number}: {why}"))
            };
            if let Some(event) = parse(&line).map_err(invalid)? {
                pair(&event, &events, &mut starts).map_err(invalid)?;
                events.push(event);
            }
            line.clear();
        }
        Ok(History { events })
    }
}

/// Parses a line with its line break; `None` if it is blank.
fn parse(line: &[u8]) -> Result<Option<Event>, String> {
    let cut = "it is cut off, as when its writer is killed: delete this last line, and check again";
    let is_unfinished = !line.ends_with(b"\n");
    let text = std::str::from_utf8(line).map_err(|error| match error.error_len() {
        None if is_unfinished => cut,
        _ => "it is not UTF-8: save the file in that encoding",
    })?;
    let text = text.trim_start_matches('\u{feff}').trim_end();
    if text.is_empty() {
        return Ok(None);
    }
    serde_json::from_str(text).map(Some).map_err(|error| match (error.is_eof(), is_unfinished) {
        (true, true) => cut.to_owned(),
        (true, false) => "its JSON is incomplete: write each event on one line".to_owned(),
        (false, _) => error.to_string().replace(" at line 1 column ", ", at column "),
    })
}

/// Checks that an event begins a new call, or ends one of the `earlier` events.
fn pair(event: &Event, earlier: &[Event], starts: &mut Starts) -> Result<(), String> {
    let is_start = event.kind == EventKind::Invoke;
    let before = starts.insert(event.call, is_start.then_some(earlier.len()));
    let differs = |start: &Event| start.key != event.key || start.action != event.action;
    let why = match (is_start, before) {
        (true, None) => return Ok(()),
        (true, Some(_)) => "begins twice: give each call of every client its own number",
        (false, None) => "ends, but has not begun: write its `invoke` first",
        (false, Some(None)) => "ends twice: record a retry as a new call",
        (false, Some(Some(at))) if differs(&earlier[at]) => {
            "ends with another key or action: repeat those of its `invoke`"
        }
        _ if event.kind == EventKind::Ok && event.answer.is_none() => "is `ok`: add its `answer`",
        _ => return Ok(()),
    };
    Err(format!("call {} {why}", event.call))
}

/// Reads a version from a number or from text, because JavaScript's numbers cannot hold one.
pub(super) fn version<'de, D: Deserializer<'de>>(input: D) -> Result<u64, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "a version must be a whole number, or a text of digits")]
    enum Written {
        Number(u64),
        Text(String),
    }
    match Written::deserialize(input)? {
        Written::Number(version) => Ok(version),
        Written::Text(text) => {
            text.parse().map_err(|_| D::Error::custom(format!("{text:?} is no version")))
        }
    }
}
