//! Extractors: parts of a request, checked before the handler sees them.

pub mod body;
pub mod conditions;
mod headers;
mod ignored_preferences;
pub mod path;
mod preferences;
mod query;
mod release_options;
mod row_headers;
pub mod row_query;
mod rows;
pub mod token;

pub use self::{
    body::{
        BodyMemory, BodyPermit, BoundedList, JsonDuration, OptionalJson, PlainBody, UniqueKeys,
        count_response, discard, malformed_body, parse_json, read_body, without_surroundings,
    },
    conditions::entity_tag,
    headers::{
        DEFAULT_MEDIA_TYPE, IDEMPOTENCY_KEY, MEDIA_TYPE_RULE, content_type, idempotency_key, is_media_type,
        refuse,
    },
    path::{PathFence, PathFunction, PathRecord, PathRow, route_not_found},
    preferences::{PREFERENCE_APPLIED, Preferences, refuse_dry_run},
    query::{
        ListQuery, NoQuery, StrictQuery, check_names, malformed_query, next_page, page_limit, page_number,
    },
    release_options::ReleaseOptions,
    row_headers::check_row_headers,
    rows::{RowPlaces, RowsBody, media_type, parse_columns, require_json},
    token::{FENCING_TOKEN, FencingToken, LeaseToken},
};
