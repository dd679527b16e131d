//! Quoting and escaping for Postgres, for shells and for terminals.

use std::borrow::Cow;

/// Quotes a list item, in the syntax of Postgres' arrays and rows. The gateway's query parameters use the
/// same syntax.
pub fn quote(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
}

/// Quotes a word for a shell, if it has to be quoted. Use it for each value in a command that a message
/// suggests.
pub fn shell_word(word: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "-_./=:@%+,".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

/// Replaces each character outside ASCII by a question mark, so that a database in any encoding can store
/// the text.
pub fn to_ascii(text: &str) -> String {
    text.replace(|c: char| !c.is_ascii(), "?")
}

/// Replaces control characters, which a terminal would interpret, except line feeds and tabs. A label
/// that was set through SQL may contain any character.
pub fn for_terminal(text: &str) -> Cow<'_, str> {
    let is_obeyed = |c: char| c.is_control() && !matches!(c, '\n' | '\t');
    if text.contains(is_obeyed) {
        text.replace(is_obeyed, "\u{fffd}").into()
    } else {
        text.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_gets_no_control_characters() {
        assert_eq!(for_terminal("a\x1b[2J\x07\nb"), "a\u{fffd}[2J\u{fffd}\nb");
        assert_eq!(for_terminal("añ🦀"), "añ🦀");
    }
}
