//! The little that the guard reads from the text of a statement. Text never decides what may write.

/// Commands that a read-only transaction keeps from writing.
const QUERIES: &[&str] = &["select", "with", "values", "table", "("];

/// Commands that change rows. Like queries, they can always run in a transaction block.
const WRITES: &[&str] = &["insert", "update", "delete", "merge"];

/// Commands that take no snapshot, and can be repeated.
const PREAMBLES: &[&str] = &["set", "lock"];

/// How a text has to be guarded.
#[derive(Debug, Default, Clone)]
pub(super) struct Commands {
    pub(super) are_queries: bool,
    /// Whether they are queries that name no write and no `for update`. A function in them may still write.
    pub(super) only_read: bool,
    /// Whether the row counts of their results are changed rows. sqlx does not pass the command tags on.
    pub(super) count_changed_rows: bool,
    /// Whether one of them is a `rollback`, also to a savepoint.
    pub(super) rolls_back: bool,
    /// Whether the text is a single `call` or `do`, which may commit.
    pub(super) is_procedure: bool,
    /// Whether Postgres may refuse one of them in a transaction block: `vacuum`, a procedure that commits.
    pub(super) may_need_autocommit: bool,
    pub(super) begins_transaction: bool,
    pub(super) ends_transaction: bool,
    /// Whether one of them is `reset all`, which takes the tokens from protected tables.
    pub(super) resets_settings: bool,
}

/// The `set` and `lock` commands with which a text begins. They precede the transaction's snapshot.
pub(super) struct Preamble<'a> {
    pub(super) text: &'a str,
    /// The same up to the end of the last `lock`, if there is one.
    pub(super) locks: Option<&'a str>,
}

impl<'a> Preamble<'a> {
    pub(super) fn of(script: &'a str) -> Self {
        let mut preamble = Self {
            text: "",
            locks: None,
        };
        let starts = command_starts(script);
        for (index, start) in starts.iter().enumerate() {
            let first = Tokens(start).next().unwrap_or(";").to_ascii_lowercase();
            if first != ";" && !PREAMBLES.contains(&first.as_str()) {
                break;
            }
            let rest = starts.get(index + 1).unwrap_or(&"");
            preamble.text = &script[..script.len() - rest.len()];
            if first == "lock" {
                preamble.locks = Some(preamble.text);
            }
        }
        preamble
    }
}

impl Commands {
    pub(super) fn of(text: &str) -> Self {
        let mut commands = Self {
            are_queries: true,
            count_changed_rows: true,
            ..Self::default()
        };
        let mut count = 0;
        for start in command_starts(text) {
            let mut tokens = Tokens(start).map(str::to_ascii_lowercase);
            let mut next = || tokens.next().unwrap_or_default();
            let first = next();
            match first.as_str() {
                "" | ";" => continue,
                "begin" | "start" => commands.begins_transaction = true,
                "reset" => commands.resets_settings |= next() == "all",
                "prepare" => commands.ends_transaction |= next() == "transaction",
                "commit" | "end" | "rollback" | "abort" => {
                    let mut object = next();
                    if ["work", "transaction"].contains(&object.as_str()) {
                        object = next();
                    }
                    commands.ends_transaction |= !["to", "prepared"].contains(&object.as_str());
                }
                _ => {}
            }
            count += 1;
            commands.is_procedure = count == 1 && ["call", "do"].contains(&first.as_str());
            let is_query = QUERIES.contains(&first.as_str());
            commands.are_queries &= is_query;
            let is_write = WRITES.contains(&first.as_str());
            commands.may_need_autocommit |= !is_query && !is_write;
            commands.count_changed_rows &= is_write || PREAMBLES.contains(&first.as_str());
            commands.rolls_back |= first == "rollback";
        }
        let is_write = |token: &str| WRITES.iter().any(|write| token.eq_ignore_ascii_case(write));
        commands.only_read = commands.are_queries && !Tokens(text).any(is_write);
        commands
    }

    /// Returns whether one of them begins or ends a transaction.
    pub(super) fn control_transaction(&self) -> bool {
        self.begins_transaction || self.ends_transaction
    }
}

/// Returns the text from each place on where a command may begin.
fn command_starts(text: &str) -> Vec<&str> {
    let (mut starts, mut tokens) = (vec![text], Tokens(text));
    if !text.contains(';') {
        return starts;
    }
    let mut previous = "";
    let mut parentheses = 0;
    // The body of `create function ... begin atomic` has semicolons, and its `end` commits nothing.
    let mut is_in_body = false;
    while let Some(token) = tokens.next() {
        if token == "(" {
            parentheses += 1;
        } else if token == ")" {
            parentheses -= 1;
        } else if token == ";" && is_in_body {
            is_in_body = !begins_with(tokens.0, "end");
        } else if token == ";" {
            starts.push(tokens.0);
        } else if previous.eq_ignore_ascii_case("begin") && token.eq_ignore_ascii_case("atomic") {
            let command = starts[starts.len() - 1];
            is_in_body |= parentheses == 0 && creates_routine(command) && !begins_with(tokens.0, "end");
        } else if token.starts_with('\'') && token.ends_with("\\'") {
            // Where this string ends depends on a setting of the server, so every later semicolon counts.
            let rest = tokens.0;
            starts.extend(rest.match_indices(';').map(|(place, _)| &rest[place + 1..]));
            break;
        }
        previous = token;
    }
    starts
}

fn creates_routine(command: &str) -> bool {
    let beginnings = [
        "create function",
        "create procedure",
        "create or replace function",
        "create or replace procedure",
    ];
    beginnings.iter().any(|words| begins_with(command, words))
}

fn begins_with(text: &str, words: &str) -> bool {
    let mut tokens = Tokens(text);
    let is_next = |word| {
        tokens
            .next()
            .is_some_and(|token| token.eq_ignore_ascii_case(word))
    };
    words.split(' ').all(is_next)
}

/// The words, strings and signs of a text, without its comments.
struct Tokens<'a>(&'a str);

impl<'a> Iterator for Tokens<'a> {
    type Item = &'a str;

    fn next(&mut self) -> Option<&'a str> {
        loop {
            let text = self.0.trim_start_matches([' ', '\t', '\n', '\r', '\x0b', '\x0c']);
            let length = match text.as_bytes() {
                [] => return None,
                [b'-', b'-', ..] => text.find(['\n', '\r']),
                [b'/', b'*', ..] => comment_length(text.as_bytes()),
                [b'e' | b'E', b'\'', ..] => escape_string_length(text.as_bytes()),
                [quote @ (b'\'' | b'"'), ..] => text[1..].find(char::from(*quote)).map(|end| end + 2),
                [b'$', ..] => dollar_string_length(text),
                _ if text.starts_with(is_letter) => text.find(|sign| !is_letter(sign) && sign != '$'),
                _ => Some(1),
            };
            let (token, rest) = text.split_at(length.unwrap_or(text.len()));
            self.0 = rest;
            if !token.starts_with("--") && !token.starts_with("/*") {
                return Some(token);
            }
        }
    }
}

fn is_letter(sign: char) -> bool {
    sign.is_ascii_alphanumeric() || sign == '_' || !sign.is_ascii()
}

/// Comments nest.
fn comment_length(text: &[u8]) -> Option<usize> {
    let (mut place, mut depth) = (2, 1);
    while depth > 0 {
        match text.get(place..place + 2)? {
            b"/*" => (place, depth) = (place + 2, depth + 1),
            b"*/" => (place, depth) = (place + 2, depth - 1),
            _ => place += 1,
        }
    }
    Some(place)
}

fn escape_string_length(text: &[u8]) -> Option<usize> {
    let mut place = 2;
    loop {
        match text.get(place..)? {
            [b'\\', ..] | [b'\'', b'\'', ..] => place += 2,
            [b'\'', ..] => return Some(place + 1),
            _ => place += 1,
        }
    }
}

/// The length of `$tag$ ... $tag$`, or 1 for the sign of a parameter.
fn dollar_string_length(text: &str) -> Option<usize> {
    let after_name = text[1..].trim_start_matches(is_letter);
    if !after_name.starts_with('$') || text[1..].starts_with(|sign: char| sign.is_ascii_digit()) {
        return Some(1);
    }
    let (tag, body) = text.split_at(text.len() - after_name.len() + 1);
    body.find(tag).map(|end| end + 2 * tag.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The guard does not send control statements by themselves, so it needs fewer kinds than other clients.
    #[test]
    fn cases_of_all_clients() {
        let cases = include_str!("../../clients/behaviour/statements.txt").lines();
        for case in cases.filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (kinds, text) = case.split_once(' ').unwrap_or((case, ""));
            let text = text.trim_start().replace("<LF>", "\n").replace("<CR>", "\r");
            let commands = Commands::of(&text);
            let is_boundary = commands.control_transaction();
            let fits = |kind| match kind {
                "control" => text.contains("--") || text.is_empty() || !commands.are_queries,
                "commit" => commands.ends_transaction,
                // The fences are entered before every savepoint.
                "spanning" => is_boundary || text.starts_with("rollback to"),
                "procedure" => commands.may_need_autocommit && !is_boundary,
                "query" => commands.are_queries && !is_boundary,
                "other" => !commands.are_queries && !is_boundary,
                _ => panic!("{case}"),
            };
            assert!(kinds.split('|').any(fits), "{case}: {commands:?}");
        }
    }

    #[test]
    fn only_the_end_of_the_whole_transaction_counts() {
        for (text, ends) in [
            ("rollback", true),
            ("abort work", true),
            ("rollback and chain", true),
            ("rollback work to savepoint a", false),
        ] {
            assert_eq!(Commands::of(text).ends_transaction, ends, "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn any_text_can_be_read(text in r#"([;'"$\\eé1 \n*/-]|end){0,20}"#) {
            Commands::of(&text);
            Preamble::of(&text);
        }
    }
}
