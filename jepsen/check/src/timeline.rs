//! Draws the operations on one key as an HTML timeline. The checkers select the operations.

use std::collections::BTreeMap;
use std::fmt::Write;

use crate::history::{Action, Operation, Outcome, Response, SeenValue};

/// Pixels between consecutive events. Spacing by order, not time, separates simultaneous events.
const STEP: usize = 90;
const ROW: usize = 46;
const LEFT: usize = 90;
const TOP: usize = 30;

const STYLE: &str = "body{font:14px system-ui,sans-serif;margin:2em}svg{font:12px ui-monospace,monospace}\
    .ok{fill:#cfe8cf}.unknown{fill:#f3e3b5}.fail{fill:#ddd}.culprit{fill:#f2b3b3;stroke:#a00}\
    .lane{stroke:#ccc}";

/// Renders a page with one row per client, highlighting the operation that cannot be linearized.
pub fn page(title: &str, why: &str, operations: &[Operation], culprit: Option<u64>) -> String {
    // Only the order of starts and ends is drawn.
    let events = operations.iter().flat_map(|op| [op.begin, op.end]);
    let mut events: Vec<usize> = events.filter(|event| *event != usize::MAX).collect();
    events.sort_unstable();
    events.dedup();
    let column = |event: usize| events.partition_point(|other| *other < event);
    let mut clients: BTreeMap<u32, usize> = BTreeMap::new();
    for op in operations {
        let row = clients.len();
        clients.entry(op.client).or_insert(row);
    }
    let (svg_width, svg_height) =
        (LEFT + (events.len() + 1) * STEP, TOP + (clients.len() + 1) * ROW);
    let mut page = format!(
        "<!doctype html><meta \
         charset=utf-8><title>{title}</title><style>{STYLE}</style><h1>{title}</h1><p>{why}</p><p>Starts \
         and ends are ordered from left to right, not to scale. Green succeeded, yellow has \
         an unknown outcome, grey did not happen, red cannot be linearized.</p><svg \
         width={svg_width} height={svg_height}>\n",
        title = escape(title),
        why = escape(why),
    );
    for (client, row) in &clients {
        let y = TOP + row * ROW;
        line(&mut page, format_args!("<text x=4 y={}>client {client}</text>", y + 18));
        let y = y + ROW - 8;
        line(&mut page, format_args!("<line class=lane x1={LEFT} x2={svg_width} y1={y} y2={y} />"));
    }
    for op in operations {
        let from = column(op.begin);
        let to = if op.end == usize::MAX { events.len() } else { column(op.end) };
        let (x, y) = (LEFT + from * STEP, TOP + clients[&op.client] * ROW);
        let width = (to.max(from + 1) - from) * STEP - 6;
        let class = match (&op.outcome, culprit == Some(op.call)) {
            (_, true) => "culprit",
            (Outcome::Ok(_), _) => "ok",
            (Outcome::Unknown, _) => "unknown",
            (Outcome::Fail, _) => "fail",
        };
        let text = escape(&label(op));
        line(
            &mut page,
            format_args!(
                "<g><title>call {}: {text}, from {} us</title><rect class={class} x={x} y={y} width={width} \
             height=28 rx=4 /><text x={} y={}>{text}</text></g>",
                op.call,
                op.begin_us,
                x + 6,
                y + 18,
            ),
        );
    }
    page.push_str("</svg>\n");
    page
}

fn line(page: &mut String, what: std::fmt::Arguments<'_>) {
    writeln!(page, "{what}").expect("writing to a String cannot fail");
}

/// Returns a short label for an operation and its response.
pub fn label(op: &Operation) -> String {
    let action = match &op.action {
        Action::Get => "get".to_owned(),
        Action::ReplicaGet => "get from a replica".to_owned(),
        Action::SessionGet => "session get".to_owned(),
        Action::BoundedGet { ms } => format!("get within {ms} ms"),
        Action::GetAt { version } => format!("get at {version}"),
        Action::Put { value } => format!("put {}", short(value)),
        Action::PutIfAbsent { value } => format!("put if absent {}", short(value)),
        Action::PutIfVersion { value, version } => format!("put if {version} {}", short(value)),
        Action::Delete => "delete".to_owned(),
        Action::DeleteRange => "delete range".to_owned(),
    };
    let seen = |seen: &Option<SeenValue>| match seen {
        Some(seen) => format!("{} at {}", short(&seen.value), seen.version),
        None => "absent".to_owned(),
    };
    let response = match &op.outcome {
        Outcome::Ok(Response::Read { seen: what, .. }) => seen(what),
        Outcome::Ok(Response::Written { version, .. }) => format!("at {version}"),
        Outcome::Ok(Response::Mismatch { seen: what, .. }) => format!("refused: {}", seen(what)),
        Outcome::Fail => "failed".to_owned(),
        Outcome::Unknown => "?".to_owned(),
    };
    format!("{action} → {response}")
}

/// Truncates a value. Values are padded, and their prefix identifies them.
fn short(value: &str) -> &str {
    let end = value.char_indices().nth(12).map_or(value.len(), |(at, _)| at);
    &value[..end]
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
