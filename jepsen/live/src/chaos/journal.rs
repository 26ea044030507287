//! Appends a campaign's events to a journal, one JSON object per line. The journal allows resuming
//! an interrupted campaign and generating the table at any time.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

const NAME: &str = "journal.jsonl";

/// Parameters of a campaign.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(super) struct Opened {
    pub(super) program: Option<PathBuf>,
    pub(super) seed: u64,
    /// Injections per fault.
    pub(super) times: u32,
    /// Names of the selected faults.
    pub(super) faults: Vec<String>,
    /// Faults that may be skipped.
    pub(super) allow_skip: Vec<String>,
    /// Extra server settings.
    pub(super) settings: Vec<String>,
    pub(super) machine: String,
    pub(super) date: String,
}

/// Whether an injection took effect.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum InjectionStatus {
    Installed,
    Skipped,
    Indeterminate,
}

/// One injection and its outcome. Times are in milliseconds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Round {
    pub(super) chapter: u32,
    pub(super) fault: String,
    pub(super) struck: InjectionStatus,
    /// Evidence that the fault took effect, or the reason it did not.
    pub(super) why: String,
    /// Time since the test run's load started.
    pub(super) began_ms: u64,
    pub(super) ended_ms: u64,
    /// Longest gap between responses.
    pub(super) reads_ms: f64,
    pub(super) writes_ms: f64,
    /// Time for which the target stayed leader, if measured.
    pub(super) led_on_ms: Option<f64>,
    /// Violated guarantees.
    pub(super) broken: Vec<String>,
}

/// The checkers' results at the end of a test run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Closed {
    pub(super) chapter: u32,
    pub(super) operations: u64,
    /// Lost acknowledged writes, by fault.
    pub(super) lost: BTreeMap<String, u64>,
    /// All violations.
    pub(super) findings: Vec<String>,
    /// Whether the test run was aborted because the cluster did not recover.
    pub(super) is_cut_short: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "line", rename_all = "snake_case")]
pub(super) enum Line {
    Opened(Opened),
    Round(Round),
    Closed(Closed),
}

/// Contents of a journal. Includes only the injections of test runs that were checked.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Contents {
    pub(super) opened: Opened,
    pub(super) rounds: Vec<Round>,
    pub(super) closed: Vec<Closed>,
}

/// A journal open for appending.
pub(super) struct Journal(File);

impl Journal {
    /// Creates the journal or opens it for appending.
    pub(super) fn open(dir: &Path) -> Result<Journal, String> {
        let path = dir.join(NAME);
        let file = OpenOptions::new().create(true).append(true).open(&path);
        file.map(Journal).map_err(|error| format!("{}: {error}", path.display()))
    }

    pub(super) fn write(&mut self, line: &Line) -> Result<(), String> {
        let mut text = serde_json::to_string(line).expect("a line is serializable");
        text.push('\n');
        let written = self.0.write_all(text.as_bytes()).and_then(|()| self.0.sync_data());
        written.map_err(|error| format!("write the journal: {error}"))
    }
}

/// Reads the journal in `dir`.
pub(super) fn read(dir: &Path) -> Result<Contents, String> {
    let path = dir.join(NAME);
    let file = File::open(&path).map_err(|error| format!("{}: {error}", path.display()))?;
    let mut lines = Vec::new();
    for line in BufReader::new(file).lines() {
        let line = line.map_err(|error| format!("{}: {error}", path.display()))?;
        // Ignore a truncated last line.
        lines.extend(serde_json::from_str(&line).ok());
    }
    contents(lines).ok_or_else(|| format!("{}: the journal has no header", path.display()))
}

fn contents(lines: Vec<Line>) -> Option<Contents> {
    let (mut opened, mut rounds, mut closed, mut open) = (None, Vec::new(), Vec::new(), Vec::new());
    for line in lines {
        match line {
            // Resuming repeats the header.
            Line::Opened(it) => {
                opened = Some(it);
                open.clear();
            }
            Line::Round(round) => open.push(round),
            Line::Closed(chapter) => {
                rounds.append(&mut open);
                closed.push(chapter);
            }
        }
    }
    Some(Contents { opened: opened?, rounds, closed })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::chaos) fn opened() -> Opened {
        Opened {
            program: None,
            seed: 7,
            times: 2,
            faults: vec!["crash".to_owned(), "cut".to_owned()],
            allow_skip: Vec::new(),
            settings: Vec::new(),
            machine: "a machine".to_owned(),
            date: "2026-01-01".to_owned(),
        }
    }

    pub(in crate::chaos) fn round(chapter: u32, fault: &str, writes_ms: f64) -> Round {
        Round {
            chapter,
            fault: fault.to_owned(),
            struck: InjectionStatus::Installed,
            why: String::new(),
            began_ms: 0,
            ended_ms: 10,
            reads_ms: writes_ms / 2.0,
            writes_ms,
            led_on_ms: None,
            broken: Vec::new(),
        }
    }

    #[test]
    fn injections_of_an_unchecked_test_run_are_ignored() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut journal = Journal::open(dir.path()).expect("a journal");
        let closed = Closed { chapter: 0, ..Closed::default() };
        let lines = [
            Line::Opened(opened()),
            Line::Round(round(0, "crash", 1.0)),
            Line::Closed(closed.clone()),
            Line::Round(round(1, "crash", 2.0)),
            Line::Opened(opened()),
            Line::Round(round(1, "crash", 3.0)),
            Line::Closed(Closed { chapter: 1, ..closed }),
            Line::Round(round(2, "crash", 4.0)),
        ];
        lines.iter().for_each(|line| journal.write(line).expect("written"));
        journal.0.write_all(b"{\"line\":\"round\",\"chap").expect("written");
        let contents = read(dir.path()).expect("a story");
        let writes: Vec<f64> = contents.rounds.iter().map(|round| round.writes_ms).collect();
        assert_eq!((writes, contents.closed.len()), (vec![1.0, 3.0], 2));
        assert!(read(&dir.path().join("nowhere")).is_err());
    }
}
