//! Names of fences, keys of records, and tokens.

pub(crate) mod name;
pub(crate) mod token;
