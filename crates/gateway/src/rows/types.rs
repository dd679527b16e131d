//! The types of columns and arguments. A JSON value becomes the text that psql would send, and the statement
//! casts that text.
//!
//! Postgres rejects most wrong values itself. This module rejects those that Postgres would store as
//! something else than the caller meant.

use std::{borrow::Cow, collections::BTreeMap};

use fencegate::internal::text::quote;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::whole_number;
use crate::session::request_session::TimeSettings;

/// Postgres rejects an array with more dimensions.
const MAX_DIMENSIONS: usize = 6;

/// A longer number is no date such as 20261227.
const MAX_DATE_DIGITS: usize = 8;

pub(super) type TypeOid = u32;

/// The types that a table or a function uses, and the settings with which Postgres reads their texts.
#[derive(PartialEq)]
pub(super) struct Types {
    types: BTreeMap<TypeOid, Type>,
    pub(super) locale: Locale,
}

#[derive(PartialEq, Deserialize)]
pub(super) struct Locale {
    pub(super) time_settings: TimeSettings,
    /// Whether `lc_monetary` separates thousands by a point.
    point_groups_money: bool,
    /// Changes when the same constant may mean another value: with the date style, and the labels of enums.
    pub(super) constants_hash: i64,
}

#[derive(PartialEq, Deserialize)]
pub(super) struct Type {
    /// The type's name without a length, because a cast to `varchar(5)` would truncate a longer text.
    pub(super) name: String,
    /// The schema of the operators by which an index compares it. It need not be in the search path.
    operator_schema: String,
    /// The names of those operators, by their usual names. For example, the `<` of hstore is `#<#`.
    operator_names: Option<BTreeMap<String, String>>,
    pub(super) shape: Shape,
}

#[derive(PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Shape {
    /// A type that accepts nearly any text.
    Text,
    Json,
    Hstore,
    Money,
    /// `date` and `timestamp`.
    Date,
    TimestampTz,
    Time,
    TimeTz,
    Interval,
    /// The base type and its modifier.
    Domain(TypeOid, i32),
    /// The elements' type and their delimiter.
    Array(TypeOid, char),
    /// A list of numbers that spaces separate.
    Vector,
    Composite(Vec<(String, TypeOid)>),
    Range(TypeOid),
    Other,
}

impl Type {
    /// Returns an operator as the type's index has it.
    pub(super) fn operator(&self, operator: &str) -> String {
        let own_name = self.operator_names.as_ref().and_then(|names| names.get(operator));
        let operator = own_name.map_or(operator, String::as_str);
        format!("operator({}.{operator})", self.operator_schema)
    }

    /// Returns whether it is a common type of keys whose cast to text equals `fencegate.key_text` in every
    /// session. The cast is much cheaper.
    pub(super) fn has_fixed_text(&self) -> bool {
        self.shape == Shape::Text || matches!(&*self.name, "smallint" | "integer" | "bigint" | "uuid")
    }
}

impl Types {
    pub(super) fn new(types: BTreeMap<TypeOid, Type>, locale: Locale) -> Self {
        Self { types, locale }
    }

    /// Returns a type, or the base type of a domain.
    pub(super) fn base(&self, oid: TypeOid) -> &Type {
        match &self.types[&oid] {
            Type {
                shape: Shape::Domain(base, _),
                ..
            } => self.base(*base),
            base => base,
        }
    }

    /// Returns the type's own name, also of a domain.
    pub(super) fn name(&self, oid: TypeOid) -> &str {
        &self.types[&oid].name
    }

    /// Returns an expression that converts an expression of type `text`. Lengths and domains apply when its
    /// result is assigned. `modifier` is that of the column, or -1.
    pub(super) fn cast(&self, oid: TypeOid, modifier: i32, text: &str) -> String {
        let Type { name, shape, .. } = &self.types[&oid];
        match shape {
            Shape::Domain(base, modifier) => self.cast(*base, *modifier, text),
            // In an `interval day`, the text 5 means days.
            Shape::Interval => format!("pg_catalog.interval_in({text}::cstring, 0, {modifier})"),
            _ if self.has_time_zone(oid) => {
                format!("fencegate.value_in_utc({text}, null::{name})")
            }
            _ => [text, name].join("::"),
        }
    }

    /// Returns whether the session's time zone matters for reading a value of this type.
    pub(super) fn has_time_zone(&self, oid: TypeOid) -> bool {
        self.contains(oid, &[Shape::TimestampTz, Shape::TimeTz])
    }

    /// Returns whether a type, or a type that it is made of, has one of these shapes.
    fn contains(&self, oid: TypeOid, shapes: &[Shape]) -> bool {
        match &self.types[&oid].shape {
            Shape::Domain(part, _) | Shape::Array(part, _) | Shape::Range(part) => {
                self.contains(*part, shapes)
            }
            Shape::Composite(fields) => fields.iter().any(|(_, field)| self.contains(*field, shapes)),
            shape => shapes.contains(shape),
        }
    }

    /// Returns the text of a value in Postgres, or `None` for null. The error is a sentence without its
    /// subject.
    pub(super) fn text<'a>(&self, oid: TypeOid, value: &'a RawValue) -> Result<Option<Cow<'a, str>>, String> {
        let json = value.get();
        let text: Cow<'a, str> = match (&self.base(oid).shape, json.bytes().next()) {
            (_, Some(b'n')) => return Ok(None),
            (Shape::Json, _) => json.into(),
            // The texts of the parts are not checked, because only Postgres takes this text apart.
            (Shape::Array(..) | Shape::Composite(_), Some(b'"'))
                if self.locale.point_groups_money
                    && json.contains('.')
                    && self.contains(oid, &[Shape::Money]) =>
            {
                return Err(
                    "contains money, whose decimal point could be misread: send a JSON array or \
                     object"
                        .into(),
                );
            }
            (_, Some(b'"')) if !json.contains('\\') => json[1..json.len() - 1].into(),
            (_, Some(b'"')) => parse::<String>(value)?.into(),
            (Shape::Text, _) => return Err("expects text: send a JSON string".into()),
            (Shape::Array(element, delimiter), Some(b'[')) => self
                .array_text(*element, *delimiter, value, self.dimensions(*element, json))?
                .into(),
            (Shape::Array(..), _) => return Err("expects an array: send a JSON array".into()),
            (Shape::Vector, Some(b'[')) => json.replace(['[', ']', ',', '"'], " ").into(),
            (Shape::Composite(fields), Some(b'{')) => self.composite_text(fields, value)?.into(),
            (Shape::Composite(_), _) => return Err("expects a composite value: send a JSON object".into()),
            (Shape::Hstore, Some(b'{')) => hstore_text(value)?.into(),
            (Shape::Range(_), Some(b'[' | b'{')) => {
                return Err("expects a range: send a JSON string with its bounds, such as \"[1,5)\"".into());
            }
            _ => self.integer_text(oid, json).map_or(json.into(), Cow::Owned),
        };
        self.check(oid, &text)?;
        Ok(Some(text))
    }

    /// Returns `9` for a JSON number such as `9.0`, if the type is an integer type or a domain of one.
    pub(super) fn integer_text(&self, oid: TypeOid, json: &str) -> Option<String> {
        match self.base(oid).name.as_str() {
            "smallint" | "integer" | "bigint" => whole_number::plain_digits(json),
            _ => None,
        }
    }

    /// Rejects a text that Postgres would misread, or reject without naming its column.
    pub(super) fn check(&self, oid: TypeOid, text: &str) -> Result<(), String> {
        let text = text.trim_ascii();
        let reason = match self.base(oid).shape {
            _ if text.contains('\0') => "contains a NUL character, which Postgres cannot store: remove it",
            // Postgres skips punctuation and some words, so it would read {"days":30} as 30 seconds.
            Shape::Interval if text.starts_with(['[', '{']) => {
                "expects an interval: send a JSON string, such as \"30 days\" or \"P30D\""
            }
            Shape::Date | Shape::TimestampTz | Shape::Time | Shape::TimeTz
                if text.starts_with(['[', '{']) =>
            {
                "expects a date or a time: send a JSON string in ISO 8601"
            }
            Shape::Date | Shape::TimestampTz if whole_digits(text) > Some(MAX_DATE_DIGITS) => {
                "expects a date, not seconds since 1970: send ISO 8601, such as \"2026-12-27T09:30:00Z\""
            }
            Shape::Money
                if self.locale.point_groups_money && text.contains('.') && whole_digits(text).is_some() =>
            {
                "expects money, and this database reads a point as a thousands separator: send a string such \
                 as \"19,90\""
            }
            _ => return Ok(()),
        };
        Err(reason.into())
    }

    /// As in Postgres, the depth of the first element counts for all. Elements that are lists themselves
    /// leave one dimension.
    fn dimensions(&self, element: TypeOid, json: &str) -> usize {
        if matches!(
            self.base(element).shape,
            Shape::Json | Shape::Array(..) | Shape::Vector
        ) {
            return 1;
        }
        let marks = json.bytes().filter(|byte| !byte.is_ascii_whitespace());
        marks
            .take_while(|byte| *byte == b'[')
            .take(MAX_DIMENSIONS)
            .count()
    }

    fn array_text(
        &self,
        element: TypeOid,
        delimiter: char,
        array: &RawValue,
        dimensions: usize,
    ) -> Result<String, String> {
        let items: Vec<&RawValue> =
            parse(array).map_err(|_| "expects an array whose lists all have the same depth")?;
        let texts = items.into_iter().map(|item| match dimensions {
            1 => match self.text(element, item) {
                Ok(text) => Ok(text.map_or("NULL".into(), |text| quote(&text))),
                Err(reason) => Err(format!("has an element that {reason}")),
            },
            _ => self.array_text(element, delimiter, item, dimensions - 1),
        });
        let mut list = String::from("{");
        for (index, text) in texts.enumerate() {
            if index > 0 {
                list.push(delimiter);
            }
            list += &text?;
        }
        Ok(list + "}")
    }

    fn composite_text(&self, fields: &[(String, TypeOid)], object: &RawValue) -> Result<String, String> {
        let mut values: BTreeMap<String, &RawValue> = parse(object)?;
        let mut texts = Vec::new();
        for (name, oid) in fields {
            let text = values
                .remove(name)
                .map_or(Ok(None), |value| self.text(*oid, value));
            let text = text.map_err(|reason| format!("has a field {name:?} that {reason}"))?;
            texts.push(text.as_deref().map(quote).unwrap_or_default());
        }
        match values.keys().next() {
            Some(name) => Err(format!("has no field {name:.100?}")),
            None => Ok(format!("({})", texts.join(","))),
        }
    }
}

fn parse<'a, T: Deserialize<'a>>(value: &'a RawValue) -> Result<T, String> {
    serde_json::from_str(value.get()).map_err(|error| format!("has malformed JSON: {error}"))
}

fn hstore_text(object: &RawValue) -> Result<String, String> {
    let pairs: BTreeMap<String, Option<String>> =
        parse(object).map_err(|_| "expects an hstore: send strings and null as its values")?;
    let pairs = pairs.iter().map(|(key, value)| {
        format!(
            "{}=>{}",
            quote(key),
            value.as_deref().map_or("NULL".into(), quote)
        )
    });
    Ok(pairs.collect::<Vec<_>>().join(","))
}

/// Returns the number of digits before the point, if the text is a decimal number.
fn whole_digits(text: &str) -> Option<usize> {
    let number = text.strip_prefix('-').unwrap_or(text);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let mut digits = whole.bytes().chain(fraction.bytes());
    digits.all(|byte| byte.is_ascii_digit()).then_some(whole.len())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    /// A server whose locale is German.
    #[test]
    fn texts_that_depend_on_the_locale_are_rejected() {
        let of_shape = |shape| json!({"name": "", "operator_schema": "", "shape": shape});
        let locale = json!({"time_settings": {"time_zone": "", "date_style": ""}, "constants_hash": 0,
                            "point_groups_money": true});
        let types = json!({"1": of_shape(json!("money")), "2": of_shape(json!("date")),
                           "3": of_shape(json!({"array": [1, ","]}))});
        let types = Types::new(from_value(types).unwrap(), from_value(locale).unwrap());
        for (oid, accepted, rejected) in [
            (
                1,
                &["19", "19,90", "1.990,00 €", "1.990 kr"][..],
                &["19.90", "-1.5", " .5"][..],
            ),
            (
                2,
                &["2026-03-04", "20260304", "03/04/2026", "4 Mar 2026", "today"],
                &["1798320101.5"],
            ),
        ] {
            assert!(
                accepted.iter().all(|text| types.check(oid, text).is_ok()),
                "{accepted:?}"
            );
            assert!(
                rejected.iter().all(|text| types.check(oid, text).is_err()),
                "{rejected:?}"
            );
        }
        let is_accepted = |json| types.text(3, serde_json::from_str(json).unwrap()).is_ok();
        assert_eq!(
            [r#"["19,90"]"#, "[19.90]", r#""{19.90}""#].map(is_accepted),
            [true, false, false]
        );
    }
}
