//! Removes credentials from the texts of a support report. Nodes send none on purpose, but their
//! texts quote settings, URLs and the errors of other programs.

use coracle_proto::credentials::token_id;
use serde_json::Value;

const REDACTED: &str = "REDACTED";

/// Length from which a word can be a token or a JWT. A token's secret alone has as many digits.
const SECRET_CHARS_MIN: usize = 64;

/// Redacts every string in a JSON value.
pub(super) fn redact(value: &mut Value) {
    match value {
        Value::String(text) => *text = without_tokens(&without_url_secrets(text)),
        Value::Array(items) => items.iter_mut().for_each(redact),
        Value::Object(fields) => fields.values_mut().for_each(redact),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Replaces the user, password and query of each URL.
fn without_url_secrets(mut text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    while let Some((before, rest)) = text.split_once("://") {
        let end = rest.find(|char: char| char.is_whitespace() || char == '"').unwrap_or(rest.len());
        let (url, after) = rest.split_at(end);
        out.extend([before, "://"]);
        // A password may contain slashes, so everything up to the last @ goes.
        let (user_end, query_start) = (url.rfind('@'), url.find('?'));
        let (start, end) = (user_end.unwrap_or(0), query_start.map_or(url.len(), |at| at + 1));
        match url.get(start..end) {
            Some(place) => {
                let mark = |part: Option<usize>| part.map_or("", |_| REDACTED);
                out.extend([mark(user_end), place, mark(query_start)]);
            }
            // Either the password has a ? or the query has an @.
            None => out.push_str(REDACTED),
        }
        text = after;
    }
    out + text
}

/// Replaces Coracle's tokens and JWTs.
fn without_tokens(text: &str) -> String {
    let is_separator = |char: char| !char.is_ascii_alphanumeric() && !"_-.".contains(char);
    let mut out = String::with_capacity(text.len());
    for piece in text.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        // Names of metrics begin like tokens, but have only short parts.
        let is_token =
            token_id(word).is_some() && word.split('_').any(|it| it.len() >= SECRET_CHARS_MIN);
        let is_jwt = word.starts_with("eyJ") && word.len() >= SECRET_CHARS_MIN;
        out.extend([if is_token || is_jwt { REDACTED } else { word }, &piece[word.len()..]]);
    }
    out
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn urls_lose_their_credentials() {
        for (text, expected) in [
            ("at s3://key:se/cret@bucket/a failed", "at s3://REDACTED@bucket/a failed"),
            ("\"https://h/a?sig=1&b\" or gs://b/c", "\"https://h/a?REDACTED\" or gs://b/c"),
            ("https://u:p@h?q", "https://REDACTED@h?REDACTED"),
            ("https://u:p?w@h/a", "https://REDACTED"),
            ("größe ://", "größe ://"),
        ] {
            assert_eq!(without_url_secrets(text), expected);
        }
    }

    #[test]
    fn tokens_go_at_any_depth_and_metrics_stay() {
        let (secret, metric) =
            ("5".repeat(64), format!("coracle{}{{a=\"é\"}} 1", "_abc".repeat(20)));
        let log = [format!("got coracle_0a1b_{secret}, refused"), format!("a=eyJ{secret}.b.c")];
        let mut report = json!({"nodes": [{"log": log}], "metrics": metric});
        redact(&mut report);
        let log = ["got REDACTED, refused", "a=REDACTED"];
        assert_eq!(report, json!({"nodes": [{"log": log}], "metrics": metric}));
    }
}
