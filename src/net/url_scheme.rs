//! URL schemes, and suggestions for misspelled ones.

/// An upper bound on the length of all supported schemes.
const MAX_SCHEME_LENGTH: usize = 20;

/// Returns the scheme of a URL, or its first word if it has no scheme. Error messages show the result, so it
/// stops before any part that could be a password.
pub fn of(url: &str) -> &str {
    let is_part = |c: char| c.is_ascii_alphanumeric() || "+-.".contains(c);
    let end = url.find(|c| !is_part(c)).unwrap_or(url.len());
    &url[..end.min(MAX_SCHEME_LENGTH)]
}

/// Returns the part of a Postgres URL after its scheme, or `None` for other URLs. It also accepts the schemes
/// of other tools: `postgresql+psycopg://` (SQLAlchemy), `postgis://` (Django, Rails) and `jdbc:postgresql:`.
pub fn strip_postgres(url: &str) -> Option<&str> {
    let (scheme, rest) = url.strip_prefix("jdbc:").unwrap_or(url).split_once(':')?;
    let (scheme, _driver) = scheme.split_once('+').unwrap_or((scheme, ""));
    ["postgres", "postgresql", "postgis"]
        .contains(&scheme)
        .then_some(rest)
}

/// Returns whether this is one of libpq's keyword strings, such as `host=db dbname=app`.
pub fn is_keyword_string(text: &str) -> bool {
    let name = text.split_once('=').map_or("", |(name, _)| name.trim());
    !name.is_empty() && name.chars().all(|c| c.is_ascii_lowercase() || c == '_')
}

/// Returns a "did you mean" suffix for the error about an unknown scheme. It is empty if no known scheme is
/// spelled similarly.
pub fn hint(given: &str, known: &[&str]) -> String {
    let given = given.to_ascii_lowercase();
    let alike = |known: &str| strsim::normalized_damerau_levenshtein(&given, known);
    let nearest = known.iter().max_by(|a, b| alike(a).total_cmp(&alike(b)));
    match nearest {
        Some(nearest) if alike(nearest) >= 0.6 => format!(" (did you mean {nearest}?)"),
        _ => String::new(),
    }
}
