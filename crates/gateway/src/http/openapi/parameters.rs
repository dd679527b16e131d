//! Parameters that several requests have in common.

use fencegate::{FenceName, RecordKey};
use utoipa::{
    IntoParams,
    openapi::{
        ObjectBuilder, Required, Type,
        path::{Parameter, ParameterBuilder, ParameterIn, ParameterStyle},
        schema::Schema,
    },
};

const LEASE_TOKEN: &str = "^[1-9][0-9]{0,18}-[0-9a-f]{32}$";
const ANY_TOKEN: &str = "^[1-9][0-9]{0,18}(-[0-9a-f]{32})?$";
const READ_VERSION: &str = r#"^(\*|(W/)?"[0-9]+")$"#;

macro_rules! parameters {
    ($($name:ident: [$($parameter:expr),*];)*) => {$(
        pub(in crate::http) struct $name;

        impl IntoParams for $name {
            fn into_params(_: impl Fn() -> Option<ParameterIn>) -> Vec<Parameter> {
                vec![$($parameter),*]
            }
        }
    )*};
}

parameters! {
    Fence: [path("fence", FenceName::MAX_LENGTH, r"^[^/\x00-\x1f\x7f]+$", "Name of the fence: at most 200 bytes of UTF-8, without slashes and control characters.")];
    Record: [path("key", RecordKey::MAX_LENGTH, r"^[^\x00-\x1f\x7f]+$", "Key of the record: at most 1,024 bytes of UTF-8, without control characters. It may contain slashes.")];
    Table: [any_path("table", "Name of the table, as in the gateway's `--table`, without quotes.")];
    Row: [any_path("key", "Primary key of the row. Slashes separate the values of a composite key, \
                           each of which is percent-encoded. A composite key may be encoded once more as a whole.")];
    Function: [any_path("function", "Name of the function, as in the gateway's `--function`, without quotes.")];
    RowList: [
        query("select", Type::String, "The columns to return, separated by commas. Defaults to all."),
        query("limit", Type::Integer, "The maximum number of rows on a page, from 1 to 1,000. Defaults to 100."),
        query("after", Type::String, "The position after which the page begins, from the header `Link`. Without `order`, it is a key as in a path."),
        query("order", Type::String, "The columns that sort the rows, such as `due.desc.nullslast,amount`."),
        filters()
    ];
    OnConflict: [query("on_conflict", Type::String, "The unique columns by which a `resolution` finds existing rows, \
                                                     separated by commas. Defaults to the primary key.")];
    Prefer: [header("Prefer", false, "^[ -~]*$",
                    "`return=representation` returns the rows as they are stored, if the client has the right `read`. \
                     `resolution=merge-duplicates` turns a POST into an upsert, and `resolution=ignore-duplicates` \
                     inserts only the new rows.")];
    RowReadConditions: [
        header("If-None-Match", false, READ_VERSION,
               "The response is 304 if the row still has this version."),
        header("If-Match", false, READ_VERSION, "The response is 412 if the row has another version.")
    ];
    Token: [header("Fencing-Token", true, ANY_TOKEN, "The token of the lease, or the number of an external lock. `X-Fencing-Token` is an alias.")];
    LeaseToken: [header("Fencing-Token", true, LEASE_TOKEN, "The token of the lease. `X-Fencing-Token` is an alias.")];
    TokenUnlessForced: [header("Fencing-Token", false, ANY_TOKEN, "The token of the lease, or the number \
        of an external lock. Not needed with `force`.")];
    OptionalToken: [header("Fencing-Token", false, ANY_TOKEN, "With a token, the request is refused unless the token is the current one.")];
    Conditions: [
        header("If-Match", false, r#"^(\*|"[0-9]+"(, *"[0-9]+"){0,15})$"#, "Write only if the record or row has one of these versions; with `*`, any version."),
        header("If-None-Match", false, r"^\*$", "With `*`, write only if the record or row does not exist. Not together with `If-Match`.")
    ];
    ReadConditions: [
        header("If-None-Match", false, READ_VERSION, "The version that the client has. The response is 304 if it is still current."),
        header("If-Match", false, READ_VERSION, "The version that the client wants. The response is 412 if the current version differs."),
        header("If-Modified-Since", false, "^[A-Z][ -~]* GMT$", "The `Last-Modified` that the client has, if it has no version. It misses a second change within the same second."),
        header("If-Unmodified-Since", false, "^[A-Z][ -~]* GMT$", "The `Last-Modified` that the client wants. The response is 412 if the record has changed since.")
    ];
    IdempotencyKey: [header("Idempotency-Key", false, "^[ -~]{1,255}$", "A request is executed only once for each key. By default, retries get the first response for a day. A key belongs to one client, and to one kind of write on one path.")];
    LastEventId: [header("Last-Event-ID", false, "^[0-9a-f]{8}-[0-9]{1,19}$", "The id of the last event that the client received. The stream resumes after it.")];
}

fn path(name: &str, max_length: usize, pattern: &str, description: &str) -> Parameter {
    let schema = ObjectBuilder::new()
        .min_length(Some(1))
        .max_length(Some(max_length));
    parameter(
        name,
        ParameterIn::Path,
        true,
        schema.pattern(Some(pattern)),
        description,
    )
}

fn any_path(name: &str, description: &str) -> Parameter {
    let schema = ObjectBuilder::new().min_length(Some(1));
    parameter(name, ParameterIn::Path, true, schema, description)
}

fn query(name: &str, kind: Type, description: &str) -> Parameter {
    let mut parameter = parameter(name, ParameterIn::Query, false, ObjectBuilder::new(), description);
    parameter.schema = Some(ObjectBuilder::new().schema_type(kind).into());
    parameter
}

/// An object, each of whose members is a parameter of the query. It is free-form, because a generated Java
/// client makes no parameters from a map of strings.
fn filters() -> Parameter {
    let description = "Filters by the names of their columns. Each is `OPERATOR.VALUE`, with the operator `eq`, `neq`, \
                       `lt`, `lte`, `gt`, `gte`, `in` or `is`.";
    let mut parameter = query("filters", Type::Object, description);
    parameter.style = Some(ParameterStyle::Form);
    parameter.explode = Some(true);
    parameter
}

fn header(name: &str, is_required: bool, pattern: &str, description: &str) -> Parameter {
    let schema = ObjectBuilder::new().pattern(Some(pattern));
    parameter(name, ParameterIn::Header, is_required, schema, description)
}

fn parameter(
    name: &str,
    place: ParameterIn,
    is_required: bool,
    schema: ObjectBuilder,
    description: &str,
) -> Parameter {
    ParameterBuilder::new()
        .name(name)
        .parameter_in(place)
        .required(if is_required {
            Required::True
        } else {
            Required::False
        })
        .description(Some(description))
        .schema(Some(Schema::from(schema.schema_type(Type::String).build())))
        .build()
}
