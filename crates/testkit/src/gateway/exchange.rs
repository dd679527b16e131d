//! Tables of requests and answers.

use std::{collections::BTreeMap, panic::Location};

use serde_json::Value;

use super::{HttpClient, HttpResponse, openapi};

/// Texts by the names that stand for them in a table.
pub type Variables = BTreeMap<String, String>;

impl HttpClient {
    /// Sends the requests of a table in their order, compares the answers, and returns the variables. A line is
    /// `METHOD path | header: value | body -> status problem | header: value | body`.
    ///
    /// - A path without a slash at its start is below `/v1/fences/`. The header `token` is `fencing-token`. A patch is a merge
    ///   patch unless it has another `content-type`.
    /// - `(a|b)` stands for a request with `a` and one with `b`, and `$x9` for nine times the letter.
    /// - A request without an answer gets that of the next line that has one.
    /// - In an answer, `*` is any text, `<name>` is a text that `$name` stands for from then on, and `"1..9"` a number in this range.
    ///   A header without a value is missing.
    /// - A JSON object may have more fields than are listed, unless `= ` is before it. `! text` is not in the body.
    /// - A line that begins with neither a method nor `->` continues the one before it, and `#` begins a comment.
    ///
    /// Each request is printed before it is sent, so the last one is the one that failed.
    #[track_caller]
    pub fn exchange<const N: usize>(
        &self,
        variables: [(&str, &str); N],
        table: &str,
    ) -> impl Future<Output = Variables> {
        let caller = Location::caller();
        let variables = variables.map(|(name, text)| (name.to_owned(), text.to_owned()));
        let (mut variables, mut requests) = (Variables::from(variables), Vec::new());
        async move {
            for line in lines(table) {
                let (request, answer) = match line.split_once("-> ") {
                    Some((request, answer)) => (request.trim(), Some(answer)),
                    None => (&*line, None),
                };
                if !request.is_empty() {
                    requests.extend(alternatives(request));
                }
                let Some(answer) = answer else { continue };
                for request in requests.drain(..) {
                    println!("{caller}: {request:.500}");
                    let response = self.send_line(&request, &variables).await;
                    assert_answer(response, answer, &mut variables);
                }
            }
            assert!(requests.is_empty(), "no answer is given for {requests:?}");
            variables
        }
    }

    /// Sends a request exactly as it is written.
    async fn send_line(&self, line: &str, variables: &Variables) -> HttpResponse {
        let mut columns = line.split(" | ").map(|column| fill(column.trim(), variables));
        let target = columns.next().unwrap();
        let (method, path) = target.split_once(' ').unwrap();
        let path = match path.starts_with('/') || path.contains("://") {
            true => path.to_owned(),
            false => format!("/v1/fences/{path}"),
        };
        let (mut headers, mut body) = (String::from("Connection: close\r\n"), String::new());
        for column in columns {
            match header(&column) {
                Some((name, value)) => headers += &format!("{name}: {value}\r\n"),
                None => body = column,
            }
        }
        if !headers.contains("\r\nhost: ") {
            headers += "Host: localhost\r\n";
        }
        if method == "PATCH" && !headers.contains("\r\ncontent-type: ") {
            headers += "content-type: application/merge-patch+json\r\n";
        }
        if let Some(credential) = &self.credential {
            headers += &format!("Authorization: Bearer {credential}\r\n");
        }
        let length = body.len();
        let request = format!("{method} {path} HTTP/1.1\r\n{headers}Content-Length: {length}\r\n\r\n{body}");
        let response = self.raw(request).await;
        let path = path.split('?').next().unwrap();
        openapi::assert_described(&method.parse().unwrap(), path, &response);
        response
    }
}

/// Checks that JSON has these fields. Texts may be patterns, as in the answers of a table.
#[track_caller]
pub fn assert_json(actual: &Value, expected: &Value) {
    let is_right = json_matches(expected, actual, false, &mut Variables::new());
    assert!(is_right, "{actual} does not have {expected}");
}

/// Returns the lines of a table, each with those that continue it.
fn lines(table: &str) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for line in table.lines().map(str::trim) {
        let start = line.trim_start_matches('(');
        let begins = line.starts_with("->") || start.starts_with(|first: char| first.is_ascii_uppercase());
        match lines.last_mut() {
            _ if line.is_empty() || line.starts_with('#') => {}
            Some(last) if !begins => *last += &format!(" {line}"),
            _ => lines.push(line.into()),
        }
    }
    lines
}

/// Returns the requests that a line stands for.
fn alternatives(line: &str) -> Vec<String> {
    let group = line.match_indices('(').find_map(|(start, _)| {
        let (group, _) = line[start + 1..].split_once(')')?;
        (group.contains('|') && !group.contains('(')).then_some(group)
    });
    let Some(group) = group else {
        return vec![line.into()];
    };
    let replace = |choice| alternatives(&line.replacen(&format!("({group})"), choice, 1));
    group.split('|').flat_map(replace).collect()
}

/// Replaces the names of variables by their texts.
fn fill(text: &str, variables: &Variables) -> String {
    let mut parts = text.split('$');
    let mut filled = parts.next().unwrap().to_owned();
    for part in parts {
        let end = part.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let (name, rest) = part.split_at(end.unwrap_or(part.len()));
        match (variables.get(name), name.strip_prefix('x').map(str::parse)) {
            (Some(text), _) => filled += text,
            (None, Some(Ok(count))) => filled += &"x".repeat(count),
            _ => panic!("${name} is unknown: {text}"),
        }
        filled += rest;
    }
    filled
}

/// Returns name and value if a column is a header.
fn header(column: &str) -> Option<(&str, &str)> {
    let (name, value) = column.split_once(':')?;
    let is_name = name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-');
    let name = if name == "token" { "fencing-token" } else { name };
    is_name.then_some((name, value.trim_start()))
}

fn assert_answer(response: HttpResponse, answer: &str, variables: &mut Variables) {
    let mut columns = answer.split(" | ").map(str::trim);
    let first = fill(columns.next().unwrap(), variables);
    let (status, problem) = first.split_once(' ').unwrap_or((&first, ""));
    let shown = format!("{response:?}");
    assert_eq!(response.status.to_string(), status, "{shown:.2000}");
    for column in columns {
        let (is_whole, text) = match column.strip_prefix("= ") {
            Some(text) => (true, text),
            None => (false, column),
        };
        let is_right = if let Some((name, value)) = header(text) {
            matches(
                &fill(value, variables),
                response.header(name).unwrap_or_default(),
                variables,
            )
        } else if let Some(absent) = text.strip_prefix("! ") {
            !response.text().contains(&fill(absent, variables))
        } else if text.starts_with(['{', '[']) {
            let expected = serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"));
            json_matches(&expected, &response.json(), is_whole, variables)
        } else {
            matches(&fill(text, variables), &response.text(), variables)
        };
        assert!(
            is_right,
            "the answer does not have {column}\n{shown:.2000}\n{variables:?}"
        );
    }
    if !problem.is_empty() {
        let status = response.status;
        response.problem(status, problem);
    }
}

fn json_matches(expected: &Value, actual: &Value, is_whole: bool, variables: &mut Variables) -> bool {
    match (expected, actual) {
        (Value::Object(expected), Value::Object(fields)) => {
            let mut pairs = expected.iter().map(|(name, value)| (value, &actual[name]));
            (!is_whole || expected.len() == fields.len())
                && pairs.all(|(expected, actual)| json_matches(expected, actual, is_whole, variables))
        }
        (Value::Array(expected), Value::Array(actual)) => {
            let mut pairs = expected.iter().zip(actual);
            expected.len() == actual.len()
                && pairs.all(|(expected, actual)| json_matches(expected, actual, is_whole, variables))
        }
        (Value::String(pattern), Value::String(actual)) => {
            matches(&fill(pattern, variables), actual, variables)
        }
        (Value::String(range), Value::Number(number)) => {
            let (low, high) = range.split_once("..").unwrap_or_default();
            let range = low.parse().unwrap_or(f64::NAN)..=high.parse().unwrap_or(f64::NAN);
            range.contains(&number.as_f64().unwrap())
        }
        _ => expected == actual,
    }
}

/// Compares a text with a pattern, and stores the texts that the pattern names.
fn matches(pattern: &str, text: &str, variables: &mut Variables) -> bool {
    let Some((start, rest)) = pattern.split_once(['*', '<']) else {
        return pattern == text;
    };
    let Some(text) = text.strip_prefix(start) else {
        return false;
    };
    let (name, rest) = match pattern[start.len()..].starts_with('<') {
        true => rest.split_once('>').unwrap(),
        false => ("", rest),
    };
    // A text with a name is not empty.
    let ends = (usize::from(!name.is_empty())..=text.len()).rev();
    let mut ends = ends.filter(|end| text.is_char_boundary(*end));
    let end = ends.find(|end| matches(rest, &text[*end..], variables));
    if let Some(end) = end
        && !name.is_empty()
    {
        variables.insert(name.into(), text[..end].into());
    }
    end.is_some()
}
