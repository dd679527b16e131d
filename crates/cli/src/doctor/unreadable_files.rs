//! Files that the settings name, and that cannot be read here. They are warnings, because `doctor` may run in
//! a deployment job that lacks the gateway's secrets.

use std::path::Path;

use fencegate::internal::{connect::UrlSource, text};
use percent_encoding::percent_decode_str;

use super::report::{Report, Severity::Warning};
use crate::values::{read_error, url_source};

/// The parameters that name files, in the URLs of lock services and of Postgres.
const FILE_PARAMETERS: [&str; 6] = ["ca", "cert", "key", "sslrootcert", "sslcert", "sslkey"];

pub const REMEDY: &str = "correct the setting, or run doctor on the gateway's machine, with its user and \
    working directory";

/// Like [`url_source`], but leaves `file:FILE` as it is if the file cannot be read.
pub fn parse_url(value: &str) -> Result<UrlSource, String> {
    let url = text::unquote(value);
    match url
        .strip_prefix("file:")
        .and_then(|file| read_error(Path::new(file)))
    {
        Some(_) => Ok(url.into()),
        None => url_source(value),
    }
}

/// Returns the error for each unreadable file of a URL, if one of them is why the URL cannot be opened. Such
/// a `failure` names the file.
pub fn behind_url_failure(url: &str, failure: &str) -> Vec<String> {
    if let Some(file) = url.strip_prefix("file:") {
        return read_error(Path::new(file)).into_iter().collect();
    }
    let unreadable: Vec<_> = url
        .split(['?', '&', ' '])
        .filter_map(|parameter| parameter.split_once('='))
        .filter(|(name, _)| FILE_PARAMETERS.contains(name))
        .map(|(_, value)| percent_decode_str(value.trim_matches('\'')).decode_utf8_lossy())
        // Other values may be a part of a password, or a key itself.
        .filter(|value| !value.contains('@') && !value.contains("-----"))
        .filter(|value| !value.is_empty() && value != "system")
        .filter_map(|file| read_error(Path::new(&*file)).map(|error| (file, error)))
        .collect();
    if !unreadable.iter().any(|(file, _)| failure.contains(&**file)) {
        return Vec::new();
    }
    unreadable.into_iter().map(|(_, error)| error).collect()
}

/// Adds a warning for each error, and returns whether there was any. `subject` is what needs the files.
pub fn warn(report: &mut Report, subject: &str, errors: Vec<String>) -> bool {
    for error in &errors {
        report
            .add(Warning, error)
            .why(format!(
                "{subject} cannot be checked from here, and a gateway needs this file"
            ))
            .remedy(REMEDY);
    }
    !errors.is_empty()
}
