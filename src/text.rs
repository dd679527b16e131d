//! Text as people type, paste and save it: what editors, spreadsheets and `.env` files leave around a value, and what a terminal would obey.

use std::{
    borrow::Cow,
    fs::File,
    io::{self, BufRead, BufReader},
    path::Path,
    time::Duration,
};

/// The most mebibytes in a file with settings, clients, keys, certificates or a token.
pub const MAX_FILE_MIB: u64 = 16;

/// Excel and PowerShell write it before the first character of a file.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Returns a value without white space, line ends and a byte order mark around it.
pub fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || c == BYTE_ORDER_MARK)
}

/// Returns the value of a variable: as [`trim`], and without the quotes that Docker's `--env-file` keeps. A fence or a file whose name has
/// them is named on the command line.
pub fn unquote(text: &str) -> &str {
    let text = trim(text);
    let quoted = ['"', '\'']
        .into_iter()
        .find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote));
    quoted.map_or(text, trim)
}

/// Quotes an item of a list, as Postgres reads it in an array or a row, and the gateway in a query.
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

/// Names the first character that does not belong to a value, but often gets there by copying, by a `.env` file or by an editor.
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

/// Parses `10s`, `1m 30s`, `500ms`.
///
/// # Errors
/// Says how to write a duration. A capital M is refused: people write it for minutes, and it would mean months.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    if let Some((number, _)) = text.split_once('M') {
        let number = number.rsplit(|c: char| !c.is_ascii_digit() && c != ' ').next();
        let number = number.unwrap_or_default().trim();
        return Err(format!(
            "M is ambiguous: write {number}m for minutes, or {number}months"
        ));
    }
    humantime::parse_duration(text)
        .map_err(|error| format!("expected a duration such as 10s, 500ms or \"1m 30s\": {error}"))
}

/// Decodes a text file. It is UTF-8, with or without a byte order mark, or the UTF-16 that PowerShell and Notepad write.
///
/// # Errors
/// Names the encoding that the file should have.
pub fn decode(bytes: &[u8]) -> Result<String, &'static str> {
    const ENCODING_RULE: &str = "it is not text in UTF-8: save it with that encoding";
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let (units, rest) = bytes[2..].as_chunks::<2>();
        let text = String::from_utf16(&units.iter().map(|bytes| unit(*bytes)).collect::<Vec<_>>());
        text.ok().filter(|_| rest.is_empty()).ok_or(ENCODING_RULE)
    };
    match bytes {
        [0xff, 0xfe, ..] => utf16(u16::from_le_bytes),
        [0xfe, 0xff, ..] => utf16(u16::from_be_bytes),
        _ => {
            let text = std::str::from_utf8(bytes).map_err(|_| ENCODING_RULE)?;
            Ok(text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text).to_owned())
        }
    }
}

/// Reads a text file of at most [`MAX_FILE_MIB`]: see [`decode`].
pub fn read_file(path: &Path) -> io::Result<String> {
    decode(&read_bytes(path)?).map_err(|detail| io::Error::new(io::ErrorKind::InvalidData, detail))
}

/// Reads a file of at most [`MAX_FILE_MIB`].
pub fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    read_limited(File::open(path)?, MAX_FILE_MIB)
}

/// Reads a file, a pipe or a device to its end.
///
/// # Errors
/// [`io::ErrorKind::FileTooLarge`] past `max_mib` mebibytes. A regular file is refused before it is read.
pub fn read_limited(file: File, max_mib: u64) -> io::Result<Vec<u8>> {
    let check = |length: u64| match length <= max_mib << 20 {
        true => Ok(()),
        false => Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            format!("it is larger than the limit of {max_mib} MiB: check that it is the right file"),
        )),
    };
    check(file.metadata()?.len())?;
    // `read_to_end` would double its buffer once more at the limit.
    let (mut reader, mut bytes) = (BufReader::with_capacity(64 << 10, file), Vec::new());
    loop {
        let part = match reader.fill_buf() {
            Ok([]) => return Ok(bytes),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            part => part?,
        };
        let length = part.len();
        check((bytes.len() + length) as u64)?;
        bytes.try_reserve(length)?;
        bytes.extend_from_slice(part);
        reader.consume(length);
    }
}

/// Replaces the control characters that a terminal would obey, except line ends and tabs. Labels and names of clients may have any.
pub fn for_terminal(text: &str) -> Cow<'_, str> {
    let is_obeyed = |c: char| c.is_control() && !matches!(c, '\n' | '\t');
    match text.contains(is_obeyed) {
        true => text.replace(is_obeyed, "\u{fffd}").into(),
        false => text.into(),
    }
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

    #[test]
    fn capital_m_is_no_unit() {
        assert_eq!(parse_duration("1m 30s"), Ok(Duration::from_secs(90)));
        assert_eq!(
            parse_duration("5months").unwrap(),
            5 * parse_duration("1month").unwrap()
        );
        for (text, expected) in [
            ("5M", "write 5m for minutes"),
            ("1h 10 M", "write 10m for minutes"),
            ("ein²M", "write m for minutes"),
        ] {
            assert!(parse_duration(text).unwrap_err().contains(expected), "{text}");
        }
    }

    #[test]
    fn text_files_of_windows_are_decoded() {
        let utf16: Vec<u8> = "\u{feff}añ🦀\r\n"
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();
        assert_eq!(decode(&utf16).unwrap(), "añ🦀\r\n");
        assert_eq!(decode("\u{feff}ü".as_bytes()).unwrap(), "ü");
        assert!(decode(b"\xfcber").is_err() && decode(b"\xff\xfea").is_err());
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn terminal_gets_no_control_characters() {
        assert_eq!(for_terminal("a\x1b[2J\x07\nb"), "a\u{fffd}[2J\u{fffd}\nb");
        assert_eq!(for_terminal("añ🦀"), "añ🦀");
    }

    proptest::proptest! {
        #[test]
        fn capital_m_is_refused_in_any_text(text in "[0-9 ]{0,3}\\PC{0,5}M?") {
            let parsed = parse_duration(&text);
            proptest::prop_assert!(parsed.is_err() || !text.contains('M'));
        }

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
