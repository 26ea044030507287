//! Finds values that are valid, but hardly what their author meant: paths that a shell or a template
//! was to rewrite, and empty variables that hide a list in the file.

use super::problem::{Code, Origin, ValueError};
use super::value::{Kind, Value};

/// Judges a value that replaces `hidden`.
pub(super) fn find(
    kind: Kind,
    value: &Value,
    origin: &Origin,
    hidden: &Value,
) -> Option<ValueError> {
    match (kind, value) {
        _ if matches!(origin, Origin::Env { .. })
            && list_len(value) == Some(0)
            && list_len(hidden) > Some(0) =>
        {
            Some(ValueError::new(
                Code::Form,
                "is empty, and hides the list in the file",
                "unset the variable, or remove the list from the file",
            ))
        }
        (Kind::Directory | Kind::Path | Kind::ChoiceOrFile(_), Value::Text(path)) => of_path(path),
        (Kind::KeyFiles | Kind::BucketUrls, Value::Texts(paths)) => {
            paths.iter().find_map(|path| of_path(path))
        }
        _ => None,
    }
}

fn list_len(value: &Value) -> Option<usize> {
    match value {
        Value::Addresses(list) => Some(list.len()),
        Value::Texts(list) => Some(list.len()),
        _ => None,
    }
}

fn of_path(path: &str) -> Option<ValueError> {
    const QUOTES: [char; 2] = ['"', '\''];
    const IN_FULL: &str = "write the whole path, from /, and move there what has this literal name";
    let begins_variable = |rest: &str| {
        rest.starts_with(|next: char| next.is_ascii_alphabetic() || "_{(".contains(next))
    };
    let (what, fix) = if path.starts_with('~') {
        ("begins with ~, which only a shell expands", IN_FULL)
    } else if path.starts_with('%')
        || path.contains("{{")
        || path.split('$').skip(1).any(begins_variable)
    {
        ("has a placeholder that nothing has replaced", IN_FULL)
    } else if path.starts_with(QUOTES) || path.ends_with(QUOTES) {
        ("includes its quotes", "remove them: only a shell would")
    } else if path.trim() != path || path.contains(char::is_control) {
        ("includes white space or a control character", "remove it, and end lines with LF alone")
    } else if path.contains(char::REPLACEMENT_CHARACTER) {
        ("is not UTF-8", "choose another name")
    } else {
        return None;
    };
    Some(ValueError::new(Code::Form, format!("{path:?} {what}"), fix))
}
