//! Regular expressions for names as SQL spells them, such as `billing."Invoice"`. A query checks a name with
//! one before it calls `parse_ident` or `to_regclass`, which would fail for a malformed name.

/// An identifier, followed by the end of the name, or by a dot that is not the end.
macro_rules! name_part {
    () => {
        r#"(("([^"]|"")+"|[[:alpha:]_][[:alnum:]_$]*)([.](?!$)|$))"#
    };
}

/// Matches a name with any number of qualifiers.
pub const SQL_NAME_PATTERN: &str = concat!("^", name_part!(), "+$");

/// Matches a name with or without a schema, but not one with a database.
pub const LOCAL_NAME_PATTERN: &str = concat!("^", name_part!(), "{1,2}$");
