//! Makes text safe to print: for a terminal, and as a word of a suggested shell command.

/// Replaces the characters that could control a terminal or reorder a line with escapes such as
/// `\u{1b}`. Apply it to text from servers and certificates.
pub fn printable(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for char in text.chars() {
        match controls_display(char) {
            true => out.extend(char.escape_unicode()),
            false => out.push(char),
        }
    }
    out
}

/// Like [`printable`], for one line of JSON, which allows such characters beyond ASCII in strings.
pub fn printable_json(json: String) -> String {
    if json.is_ascii() {
        return json;
    }
    let mut out = String::with_capacity(json.len());
    for char in json.chars() {
        match controls_display(char) {
            true => out.push_str(&format!("\\u{:04x}", u32::from(char))),
            false => out.push(char),
        }
    }
    out
}

/// Returns whether a character could control a terminal or reorder a line.
pub(crate) fn controls_display(char: char) -> bool {
    let is_mark = matches!(char, '\u{61c}' | '\u{200e}' | '\u{200f}');
    let sets_direction = matches!(char, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    char.is_control() || is_mark || sets_direction
}

/// Formats printable text as one word of a shell command, in quotes if it needs them.
pub fn shell_word(text: &str) -> String {
    shlex::try_quote(&printable(text)).expect("printable text has no NUL").into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(printable("a\x1b[2J\n\u{9b}\u{202e}"), r"a\u{1b}[2J\u{a}\u{9b}\u{202e}");
        assert_eq!(printable(r"größer \x00"), r"größer \x00");
    }

    #[test]
    fn words_are_quoted_only_if_needed() {
        for (text, word) in [
            ("cert:a/b", "cert:a/b"),
            ("*", "'*'"),
            ("", "''"),
            ("it's $HOME", r#""it's "'$HOME'"#),
            ("\x1b", r#""\\u{1b}""#),
        ] {
            assert_eq!(shell_word(text), word);
        }
    }
}
