//! Implements `coracle index`: creates, lists and drops indexes, and prints their queries as scans.

use coracle_cli_base::args::{Addressing, CreateIndex, Global, Index, QueryIndex};
use coracle_cli_base::encoding::decode_argument;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Column, Output, count, count_of};
use coracle_cli_base::quote::{printable, shell_word};
use coracle_client::scan::Scan;
use coracle_client::{FieldValue, IndexInfo, Keyspace};
use futures_util::TryStreamExt;
use serde::Serialize;

use super::kv_context::KvContext;
use super::rows::print_scan;

/// Left-out keys that are counted for an index, so that a listing stays quick. Beyond it, the count
/// says that there are more. The help of `index ls` names this number.
const LEFT_OUT_COUNTED_MAX: u64 = 1_000;

const COLUMNS: &[Column<IndexView>] = &[
    Column::text("NAME", |index| index.name.clone()),
    Column::text("FIELDS", |index| index.fields.join(", ")),
    Column::text("MATCH", |index: &IndexView| index.matching.clone().unwrap_or_default())
        .optional(),
    Column::text("STATE", IndexView::state),
    Column::number("LEFT OUT", IndexView::left_out_text),
];

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct IndexView {
    keyspace: String,
    name: String,
    fields: Vec<String>,
    #[serde(rename = "match")]
    matching: Option<String>,
    filled: bool,
    shards: u32,
    shards_filled: u32,
    keys_read: u64,
    /// `None` if they were not counted, as in an index that is not filled.
    left_out: Option<u64>,
    /// Whether more keys are left out than were counted.
    more_left_out: bool,
}

#[derive(Serialize)]
struct DroppedView<'a> {
    keyspace: &'a str,
    name: &'a str,
}

/// Runs `coracle index`.
pub async fn index(command: Index, global: &Global, output: &Output) -> Result<(), Failure> {
    let keyspace = match &command {
        Index::Query(args) => return query(args, global, output).await,
        Index::Create(CreateIndex { keyspace, .. })
        | Index::Ls { keyspace }
        | Index::Drop { keyspace, .. } => keyspace.clone(),
    };
    let addressing = Addressing { keyspace, encoding: None };
    let kv = KvContext::new(global, &addressing, None).await?;
    match command {
        Index::Create(args) => create(args, &kv.keyspace, output).await,
        Index::Drop { name, .. } => remove(&name, &kv.keyspace, output).await,
        _ => list(&kv, output).await,
    }
}

async fn create(args: CreateIndex, keyspace: &Keyspace, output: &Output) -> Result<(), Failure> {
    let CreateIndex { name, fields, matching, no_wait, .. } = args;
    let creating = keyspace.create_index(&name, fields).matching(matching.unwrap_or_default());
    let (mut reports, mut progress, mut last) = (creating.stream(), output.progress(), None);
    while last.is_none() || !no_wait {
        let verb = if last.is_some() { "wait for" } else { "create" };
        let failed = |error| Failure::change(format!("{verb} index {name}"), &error);
        let Some(info) = reports.try_next().await.map_err(failed)? else { break };
        let view = IndexView::of(keyspace, info);
        progress.update(|| format!("{name}: {}; Ctrl-C ends only the wait", view.state()));
        last = Some(view);
    }
    drop(progress);
    let mut view = last.expect("a fill begins with a report or an error");
    view.count_left_out(keyspace, output).await;
    output.item("Index", &view, || {
        format!("index {name} of keyspace {}: {}", view.keyspace, view.state())
    })?;
    view.note_left_out(output)
}

async fn list(kv: &KvContext<'_>, output: &Output) -> Result<(), Failure> {
    let indexes = kv.keyspace.indexes().await;
    let mut views = Vec::new();
    for info in indexes.map_err(|error| Failure::call("list the indexes", &error))? {
        let mut view = IndexView::of(&kv.keyspace, info);
        view.count_left_out(&kv.keyspace, output).await;
        views.push(view);
    }
    output.list("IndexList", COLUMNS, &views)?;
    if views.is_empty() && !output.is_json() {
        output.flush()?;
        output.note(&format!("keyspace {} has no index; -k selects another", kv.keyspace.name()));
    }
    views.iter().try_for_each(|view| view.note_left_out(output))
}

async fn remove(name: &str, keyspace: &Keyspace, output: &Output) -> Result<(), Failure> {
    let existed = keyspace.drop_index(name).await;
    let keyspace = keyspace.name();
    if !existed.map_err(|error| Failure::change(format!("drop index {name}"), &error))? {
        let what = format!("no index {name:?} in keyspace {keyspace}");
        let next = format!("coracle index ls -k {}", shell_word(keyspace));
        return Err(Failure::failed(what).next(next));
    }
    output.item("IndexDropped", &DroppedView { keyspace, name }, || {
        format!("index {name} of keyspace {keyspace} dropped")
    })
}

async fn query(args: &QueryIndex, global: &Global, output: &Output) -> Result<(), Failure> {
    type Bound = fn(Scan, FieldValue) -> Scan;
    let addressing = &args.options.addressing;
    let values = args.values.iter().map(|word| field_value(word, addressing));
    let values = values.collect::<Result<Vec<FieldValue>, Failure>>()?;
    let flags: [(&Option<String>, Bound); 4] = [
        (&args.gt, Scan::gt),
        (&args.gte, Scan::gte),
        (&args.lt, Scan::lt),
        (&args.lte, Scan::lte),
    ];
    let mut bounds = Vec::new();
    for (word, bound) in flags {
        if let Some(word) = word {
            bounds.push((bound, field_value(word, addressing)?));
        }
    }
    let kv = KvContext::new(global, addressing, None).await?;
    let index = kv.keyspace.index(&args.name);
    let scan = if args.left_out { index.left_out() } else { index.scan(values) };
    let scan = bounds.into_iter().fold(scan, |scan, (bound, value)| bound(scan, value));
    print_scan(scan, &format!("query index {}", args.name), &args.options, output).await
}

/// Parses a field's value. It guesses no type, because the wrong one would silently find nothing.
fn field_value(word: &str, addressing: &Addressing) -> Result<FieldValue, Failure> {
    let text = |text| decode_argument(addressing, "VALUE", text).map(FieldValue::Text);
    let is_number = word.parse::<f64>().is_ok() && word.contains(|it: char| it.is_ascii_digit());
    let quoted = word.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    let (doubt, other) = match (word.split_once(':'), quoted) {
        (Some(("text", rest)), _) => return text(rest),
        // A number may be copied from a key, whose leading zeros JSON does not allow.
        (Some(("number", rest)), _) => {
            let decimal = || FieldValue::Number(rest.to_owned());
            return Ok(rest.parse::<u64>().map_or_else(|_| decimal(), FieldValue::from));
        }
        (Some(("bool", rest)), _) => {
            let invalid = |_| Failure::usage(format!("{word:?} is not bool:true or bool:false"));
            return rest.parse().map(FieldValue::Bool).map_err(invalid);
        }
        (_, Some(inner)) => ("a text without its quotes or with them", format!("text:{inner}")),
        _ if is_number => ("a number or a text", format!("number:{word}")),
        _ if matches!(word, "true" | "false") => ("a boolean or a text", format!("bool:{word}")),
        _ => return text(word),
    };
    let what = format!("{} could be {doubt}, and each finds other keys", printable(word));
    let next = format!("write {} or {}", shell_word(&other), shell_word(&format!("text:{word}")));
    Err(Failure::usage(what).next(next))
}

impl IndexView {
    fn of(keyspace: &Keyspace, info: IndexInfo) -> IndexView {
        let IndexInfo { name, fields, matching, filled, shards, shards_filled, keys_read, .. } =
            info;
        IndexView {
            keyspace: keyspace.name().to_owned(),
            name,
            fields,
            matching,
            filled,
            shards,
            shards_filled,
            keys_read,
            left_out: None,
            more_left_out: false,
        }
    }

    /// Counts the left-out keys of a filled index. A failure is only a warning, because an operator
    /// may lack the role `scan`, and the keyspace may be closed.
    async fn count_left_out(&mut self, keyspace: &Keyspace, output: &Output) {
        if !self.filled {
            return;
        }
        let keys =
            keyspace.index(&self.name).left_out().keys_only().limit(LEFT_OUT_COUNTED_MAX + 1);
        match keys.stream().try_fold(0, async |keys: u64, _| Ok(keys + 1)).await {
            Ok(keys) => {
                self.left_out = Some(keys.min(LEFT_OUT_COUNTED_MAX));
                self.more_left_out = keys > LEFT_OUT_COUNTED_MAX;
            }
            Err(error) => {
                let what = format!("count the keys that {} leaves out", self.name);
                output.note(&format!("warning: {}", Failure::call(what, &error).what));
            }
        }
    }

    fn state(&self) -> String {
        if self.filled {
            return "filled".to_owned();
        }
        let keys = count_of(self.keys_read, "key");
        format!("filling, {} of {} shards done, {keys} read", self.shards_filled, self.shards)
    }

    fn left_out_text(&self) -> String {
        match self.left_out {
            Some(keys) if self.more_left_out => format!("more than {}", count(keys)),
            Some(keys) => count(keys),
            None => "-".to_owned(),
        }
    }

    /// Says how to list the left-out keys, if there are any.
    fn note_left_out(&self, output: &Output) -> Result<(), Failure> {
        let Some(keys @ 1..) = self.left_out else { return Ok(()) };
        output.flush()?;
        output.note(&format!(
            "{name} leaves out {}{} whose value is no JSON, or whose field is an array or an \
             object: coracle index query {name} --left-out -k {}",
            if self.more_left_out { "more than " } else { "" },
            count_of(keys, "key"),
            shell_word(&self.keyspace),
            name = self.name,
        ));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use coracle_cli_base::args::Format;
    use coracle_cli_base::failure::Exit;
    use coracle_client::Operation;
    use coracle_client::testing::FakeCluster;

    use super::*;

    const PLAIN: Addressing = Addressing { keyspace: None, encoding: None };

    #[test]
    fn no_type_is_guessed() {
        for (word, value) in [
            ("ada", FieldValue::from("ada")),
            ("nan", "nan".into()),
            ("urn:7", "urn:7".into()),
            ("2026-12-24", "2026-12-24".into()),
            ("text:17", "17".into()),
            ("text:number:17", "number:17".into()),
            ("text:", "".into()),
            ("number:00000000000000000017", 17.into()),
            ("number:-1.5e3", FieldValue::Number("-1.5e3".to_owned())),
            ("bool:false", false.into()),
        ] {
            assert_eq!(field_value(word, &PLAIN), Ok(value), "{word}");
        }
        for (word, remedy) in [
            ("17", "write number:17 or text:17"),
            ("-0.5", "number:-0.5"),
            ("007", "text:007"),
            ("true", "bool:true"),
            ("\"ada\"", "write text:ada or "),
        ] {
            let failure = field_value(word, &PLAIN).expect_err(word);
            assert_eq!(failure.exit, Exit::Usage);
            assert!(failure.next.as_ref().is_some_and(|it| it.contains(remedy)), "{failure:?}");
        }
        assert!(field_value("bool:yes", &PLAIN).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn left_out_keys_are_counted_up_to_the_limit() {
        let cluster = FakeCluster::start();
        let keyspace = cluster.client().await.keyspace("default");
        let info = keyspace.create_index("by-a", ["$.a"]).await.unwrap();
        let (mut view, output) = (IndexView::of(&keyspace, info), Output::capturing(Format::Table));
        for batch in 0..10 {
            let puts = (0..100).map(|key| Operation::put(format!("{batch}/{key}"), "no JSON"));
            assert!(keyspace.batch(puts).await.unwrap().applied.is_some());
        }
        view.count_left_out(&keyspace, &output).await;
        assert_eq!(view.left_out_text(), count(1_000));
        keyspace.put("one more", r#"{"a": []}"#).await.unwrap();
        view.count_left_out(&keyspace, &output).await;
        assert_eq!(view.left_out_text(), format!("more than {}", count(1_000)));
    }
}
