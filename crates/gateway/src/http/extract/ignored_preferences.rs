//! The preferences of PostgREST that the gateway does not obey. A write is rejected only if ignoring one of
//! them could change its result.

use fencegate::internal::handler::problem::{ApiError, types::HEADER_MALFORMED};
use tokio::task::coop;

use crate::{
    http::Gateway,
    store::{Members, Operation, Resolution, RowChange, ServedOutline},
};

const UTC_NAMES: [&str; 4] = ["utc", "etc/utc", "gmt", "etc/gmt"];

pub struct IgnoredPreferences {
    pub(super) max_affected: Option<usize>,
    /// `missing=null`
    pub(super) is_missing_null: bool,
    pub(super) time_zone: Option<String>,
    /// `params=single-object`
    pub(super) is_single_object: bool,
}

impl IgnoredPreferences {
    /// Fails if these operations could have another result than the caller has asked for.
    pub async fn check(&self, gateway: &Gateway, operations: &[Operation]) -> Result<(), ApiError> {
        let has_call = operations.iter().any(Operation::is_call);
        if self.is_single_object && has_call {
            return Err(unsupported(
                "params=single-object",
                "send an object with a member for each argument",
            ));
        }
        if let Some(max) = self.max_affected
            && (has_call || operations.iter().map(row_count).sum::<usize>() > max)
        {
            let remedy = "this request could write more rows. Send fewer, or leave the preference out";
            return Err(unsupported(&format!("max-affected={max}"), remedy));
        }
        if !self.is_missing_null && self.time_zone.is_none() {
            return Ok(());
        }
        for operation in operations {
            if let Some(served) = operation.served() {
                let outline = gateway.read(gateway.store.outline(served)).await?;
                self.check_operation(operation, &outline).await?;
            }
        }
        Ok(())
    }

    async fn check_operation(&self, operation: &Operation, outline: &ServedOutline) -> Result<(), ApiError> {
        match operation {
            Operation::Row(row) => {
                let members = row.change.members();
                let key = row.change.key().into_iter().flat_map(|key| key.values());
                let key = outline.key.iter().zip(key).map(|(name, text)| (&**name, &**text));
                let values: Vec<_> = texts(&members).into_iter().chain(key).collect();
                let gets_defaults = matches!(row.change, RowChange::Insert(_) | RowChange::Put(..));
                self.check_row(outline, &values, gets_defaults)?;
            }
            Operation::Bulk(bulk) => {
                for index in 0..bulk.rows.count() {
                    coop::consume_budget().await;
                    let members = bulk.rows.members(index);
                    self.check_row(outline, &texts(&members), true)?;
                    // An existing row keeps a column that only other rows have.
                    if self.is_missing_null
                        && bulk.resolution == Some(Resolution::Merge)
                        && !has_same_names(&members, &bulk.rows.members(index.saturating_sub(1)))
                    {
                        return Err(missing_null());
                    }
                }
            }
            Operation::Call(call) => self.check_row(outline, &texts(&call.arguments.members()), false)?,
            Operation::Record(_) | Operation::Complete(_) => {}
        }
        Ok(())
    }

    fn check_row(
        &self,
        outline: &ServedOutline,
        values: &[(&str, &str)],
        gets_defaults: bool,
    ) -> Result<(), ApiError> {
        let given = |column: &String| values.iter().find(|(name, _)| name == column);
        let omits_any =
            |columns: &[String]| gets_defaults && columns.iter().any(|name| given(name).is_none());
        if self.is_missing_null && omits_any(&outline.nullable_defaults) {
            return Err(missing_null());
        }
        let Some(zone) = &self.time_zone else {
            return Ok(());
        };
        let mut times = outline.zoned.iter().filter_map(given);
        let remedy = if !is_same_zone(zone, "utc") && times.any(|(_, text)| may_lack_offset(text)) {
            "give each time its offset"
        } else if !is_same_zone(zone, &outline.time_zone) && omits_any(&outline.local_defaults) {
            "send each date that has a default, or start the gateway with --time-zone"
        } else {
            return Ok(());
        };
        Err(unsupported(&format!("timezone={zone}"), remedy))
    }
}

pub(super) fn unsupported(preference: &str, remedy: &str) -> ApiError {
    ApiError::new(
        HEADER_MALFORMED,
        format!("Prefer: {preference:.60} is not supported: {remedy}"),
    )
}

fn missing_null() -> ApiError {
    unsupported("missing=null", "send null for each column that is to be null")
}

fn row_count(operation: &Operation) -> usize {
    match operation {
        Operation::Bulk(bulk) => bulk.rows.count(),
        Operation::Complete(_) => 0,
        _ => 1,
    }
}

/// Returns the names and the JSON of a row's values, without the quotes of strings.
fn texts<'a>(members: &'a Members<'_>) -> Vec<(&'a str, &'a str)> {
    members
        .iter()
        .map(|(name, json)| (name, json.get().trim_matches('"')))
        .collect()
}

fn has_same_names(one: &Members<'_>, other: &Members<'_>) -> bool {
    one.iter().len() == other.iter().len() && one.iter().all(|(name, _)| other.get(name).is_some())
}

fn is_same_zone(one: &str, other: &str) -> bool {
    let is_utc = |zone: &str| UTC_NAMES.iter().any(|name| name.eq_ignore_ascii_case(zone));
    one.eq_ignore_ascii_case(other) || is_utc(one) && is_utc(other)
}

/// Returns false for null, and for times that end like `09:30:00Z` or `09:30+09`. Commas separate the times
/// of an array or a range.
fn may_lack_offset(text: &str) -> bool {
    let has_offset = |time: &str| {
        let rest = time.split_once(':').map_or("", |(_, rest)| rest);
        let zone = rest.trim_start_matches(|next: char| next.is_ascii_digit() || ":.".contains(next));
        zone.trim_start().starts_with(['Z', 'z', '+', '-'])
    };
    text != "null" && !text.split(',').all(has_offset)
}
