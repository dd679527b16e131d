//! Removes or names the characters that editors, spreadsheets and `.env` files leave around a value.

/// Excel and PowerShell write this character at the start of a file.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Returns a value without white space, line ends and a byte order mark around it.
pub fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || c == BYTE_ORDER_MARK)
}

/// Trims a value like [`trim`], and removes the surrounding quotes, which Docker's `--env-file` keeps in
/// environment variables. To use a fence or a file whose name really is in quotes, pass it on the command
/// line.
pub fn unquote(text: &str) -> &str {
    let text = trim(text);
    let quoted = ['"', '\'']
        .into_iter()
        .find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote));
    quoted.map_or(text, trim)
}

/// Describes the first character that is probably not part of the value, such as a space or a quote. Copying,
/// a `.env` file or an editor often adds one.
pub fn stray_character(text: &str) -> Option<&'static str> {
    text.chars().find_map(|c| match c {
        '\r' => Some("a carriage return"),
        '\n' => Some("a line end"),
        '\t' => Some("a tab"),
        '"' | '\'' => Some("a quote"),
        BYTE_ORDER_MARK => Some("a byte order mark"),
        c if c.is_whitespace() => Some("a space"),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn surroundings_of_a_value_are_removed() {
        for text in ["5s", " 5s\r\n", "\u{feff}5s", "\"5s\"\r", "'5s' ", "\u{a0}5s\t"] {
            assert_eq!(unquote(text), "5s", "{text:?}");
        }
        for text in ["\"", "'a\"", "a\"b\"", ""] {
            assert_eq!(unquote(text), text);
        }
    }

    proptest::proptest! {
        #[test]
        fn value_is_the_same_whatever_stands_around_it(value in "[!-&(-~]([ -~]{0,20}[!-&(-~])?", around in "[ \t\r\n\u{a0}\u{feff}]{0,4}") {
            proptest::prop_assume!(!value.starts_with('"'));
            for quote in ["", "\"", "'"] {
                let pasted = format!("{around}{quote}{value}{quote}{around}");
                proptest::prop_assert_eq!(unquote(&pasted), &value);
            }
        }
    }
}
