//! The query string of a request for many rows, in PostgREST's syntax:
//! `?paid=eq.false&select=id,amount&limit=100`.

use std::collections::HashSet;

use fencegate::internal::handler::problem::ApiError;

use super::query::{malformed_query, page_limit};
use crate::store::{Filter, Predicate, RowKey, RowQuery, SortColumn};

/// The maximum number of filters in a query, and of values in one `in`.
const MAX_FILTERS: usize = 100;
const MAX_VALUES: usize = 1000;

/// The maximum number of columns in `order`. No index has more.
const MAX_SORT_COLUMNS: usize = 32;

const COMPARISONS: [(&str, &str); 6] = [
    ("eq", "="),
    ("neq", "<>"),
    ("lt", "<"),
    ("lte", "<="),
    ("gt", ">"),
    ("gte", ">="),
];
const IS_VALUES: [(&str, &str); 5] = [
    ("null", "null"),
    ("not_null", "not null"),
    ("true", "true"),
    ("false", "false"),
    ("unknown", "unknown"),
];

/// Parses a query. Each parameter is `select`, `order`, `limit`, `after` or a filter.
pub fn parse(query: &str) -> Result<RowQuery, ApiError> {
    if percent_encoding::percent_decode_str(query).decode_utf8().is_err() {
        return Err(malformed_query("the decoded query is not UTF-8"));
    }
    let (mut filters, mut columns, mut after, mut limit) = (Vec::new(), None, None, None);
    let mut order = None;
    for (name, value) in url::form_urlencoded::parse(query.as_bytes()) {
        let is_repeated = match &*name {
            "select" => columns.replace(parse_select(&value)?).is_some(),
            // `order=eq.7` filters a column of that name.
            "order" if parse_filter(&name, &value).is_err() => order.replace(parse_order(&value)?).is_some(),
            "limit" => limit.replace(value).is_some(),
            "after" => {
                let key = value
                    .parse::<RowKey>()
                    .map_err(|_| malformed_query("after must be a key, encoded as in a path"));
                after.replace(key?).is_some()
            }
            _ => {
                filters.push(parse_filter(&name, &value)?);
                false
            }
        };
        if is_repeated {
            return Err(malformed_query(format!("{name} is given twice")));
        }
    }
    if filters.len() > MAX_FILTERS {
        return Err(malformed_query(format!(
            "a request may have at most {MAX_FILTERS} filters"
        )));
    }
    Ok(RowQuery {
        filters,
        columns: columns.flatten(),
        order: order.unwrap_or_default(),
        after,
        limit: page_limit(limit.as_deref())?,
    })
}

/// Returns the query of the page that follows the row at this position.
pub fn next_page(query: &str, last: &RowKey) -> String {
    let others = url::form_urlencoded::parse(query.as_bytes()).filter(|(name, _)| name != "after");
    let mut next = url::form_urlencoded::Serializer::new(String::new());
    next.extend_pairs(others)
        .append_pair("after", &last.to_string())
        .finish()
}

/// Parses the query of a write of many rows, and returns the columns of `on_conflict`.
pub fn parse_on_conflict(query: &str) -> Result<Option<Vec<String>>, ApiError> {
    let mut columns = None;
    for (name, value) in url::form_urlencoded::parse(query.as_bytes()) {
        if name != "on_conflict" || columns.is_some() {
            return Err(malformed_query(
                "this request takes only the parameter on_conflict, and only once",
            ));
        }
        let names = split_list(&value).filter(|names| !names.is_empty());
        columns =
            Some(names.ok_or_else(|| malformed_query("on_conflict must list columns, such as tenant,sku"))?);
    }
    Ok(columns)
}

fn parse_order(mut text: &str) -> Result<Vec<SortColumn>, ApiError> {
    let malformed = || {
        malformed_query(format!(
            "order must list 1 to {MAX_SORT_COLUMNS} columns, such as due.desc.nullslast,amount"
        ))
    };
    let mut columns = Vec::new();
    while columns.len() < MAX_SORT_COLUMNS {
        let (name, rest) = split_item(text, &['.', ','])
            .filter(|(name, _)| !name.is_empty())
            .ok_or_else(malformed)?;
        let (options, rest) = rest.split_at(rest.find(',').unwrap_or(rest.len()));
        let (is_descending, has_nulls_first) = match options.trim_end() {
            "" | ".asc" | ".nullslast" | ".asc.nullslast" => (false, false),
            ".nullsfirst" | ".asc.nullsfirst" => (false, true),
            ".desc" | ".desc.nullsfirst" => (true, true),
            ".desc.nullslast" => (true, false),
            _ => break,
        };
        columns.push(SortColumn {
            name,
            is_descending,
            has_nulls_first,
        });
        match rest.strip_prefix(',') {
            Some(rest) => text = rest,
            None => return Ok(columns),
        }
    }
    Err(malformed())
}

/// Parses the columns of `select`. Returns `None` for `*`.
fn parse_select(text: &str) -> Result<Option<Vec<String>>, ApiError> {
    if text == "*" {
        return Ok(None);
    }
    let names = split_list(text).filter(|names| !names.is_empty());
    let names =
        names.ok_or_else(|| malformed_query("select is * or a list of columns, such as id,amount"))?;
    if names.iter().collect::<HashSet<_>>().len() == names.len() {
        Ok(Some(names))
    } else {
        Err(malformed_query("select names a column twice"))
    }
}

fn parse_filter(name: &str, text: &str) -> Result<Filter, ApiError> {
    let malformed = |rule: &str| malformed_query(format!("parameter {name:.100?}: {rule}"));
    let find = |table: &[(&str, &'static str)], word: &str| {
        table
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(word))
            .map(|(_, sql)| *sql)
    };
    let (operator, value) = text.split_once('.').unwrap_or(("", text));
    let predicate = match operator {
        "is" => Predicate::Is(find(&IS_VALUES, value).ok_or_else(|| {
            malformed("the operator `is` must be followed by null, not_null, true, false or unknown")
        })?),
        "in" => {
            let list = value.strip_prefix('(').and_then(|list| list.strip_suffix(')'));
            let values = list
                .and_then(split_list)
                .filter(|values| values.len() <= MAX_VALUES);
            let rule = || {
                malformed(&format!(
                    r#"write in.(1,2,"a,b"), with at most {MAX_VALUES} values"#
                ))
            };
            Predicate::In(values.ok_or_else(rule)?)
        }
        _ => {
            let rule = "a filter must be COLUMN=OPERATOR.VALUE, with one of eq, neq, lt, lte, gt, gte, in \
                and is. The other parameters are select, order, limit and after";
            Predicate::Compare(
                find(&COMPARISONS, operator).ok_or_else(|| malformed(rule))?,
                value.to_owned(),
            )
        }
    };
    // Quotes distinguish a column such as "limit" from the parameter of that name.
    let column = name
        .strip_prefix('"')
        .and_then(|name| name.strip_suffix('"'))
        .unwrap_or(name);
    Ok(Filter {
        column: column.to_owned(),
        predicate,
    })
}

/// Splits a list at its commas. An item in double quotes may contain commas, and a backslash escapes a
/// character there. Returns `None` if an item is badly quoted, or the list ends with a comma.
fn split_list(text: &str) -> Option<Vec<String>> {
    let (mut items, mut rest) = (Vec::new(), text);
    while !rest.is_empty() {
        let item;
        (item, rest) = split_item(rest, &[','])?;
        items.push(item);
        if !rest.is_empty() {
            rest = rest.strip_prefix(',').filter(|rest| !rest.is_empty())?;
        }
    }
    Some(items)
}

/// Returns the first item of a list, and the text after it. An item without quotes ends at one of `ends`.
fn split_item<'a>(text: &'a str, ends: &[char]) -> Option<(String, &'a str)> {
    let Some(quoted) = text.trim_start().strip_prefix('"') else {
        let (plain, rest) = text.split_at(text.find(ends).unwrap_or(text.len()));
        return Some((plain.trim().to_owned(), rest));
    };
    let mut item = String::new();
    let mut characters = quoted.chars();
    loop {
        match characters.next()? {
            '"' => return Some((item, characters.as_str().trim_start())),
            '\\' => item.push(characters.next()?),
            character => item.push(character),
        }
    }
}
