//! Quoting and escaping for Postgres and for shells.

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
