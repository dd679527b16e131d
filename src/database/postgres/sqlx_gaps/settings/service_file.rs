//! libpq's service files, which have a section of parameters for each service. sqlx 0.9.1 does not read them.

use std::{
    collections::HashSet,
    path::{Path, PathBuf},
};

use super::{
    connection_string::UrlParameters,
    defaults::{file_in_home, variable},
};
use crate::text;

/// Fills in missing parameters from the service that the parameters or `PGSERVICE` name, if any.
pub(super) fn complete(parameters: &mut UrlParameters) -> Result<(), String> {
    let Some(service) = parameters.take("service").or_else(|| variable("PGSERVICE")) else {
        return Ok(());
    };
    let named = variable("PGSERVICEFILE").map(PathBuf::from);
    if let Some(file) = named.as_ref().filter(|file| !file.is_file()) {
        let file = file.display();
        return Err(format!("PGSERVICEFILE names {file}, which is not a regular file"));
    }
    let of_user = named.or_else(|| file_in_home(".pg_service.conf"));
    let of_system = variable("PGSYSCONFDIR").map(|folder| PathBuf::from(folder).join("pg_service.conf"));
    let files = of_user.into_iter().chain(of_system).filter(|file| file.is_file());
    let heading = format!("[{service}]");
    let section = find_section(files, &heading)?.ok_or_else(|| {
        format!("no service file has the section {heading}: name the file in PGSERVICEFILE")
    })?;
    parameters.fill_from(section);
    Ok(())
}

/// Returns the first section with this heading. As in libpq, any text may follow the heading.
fn find_section(
    files: impl Iterator<Item = PathBuf>,
    heading: &str,
) -> Result<Option<UrlParameters>, String> {
    for file in files {
        let text = text::read_file(&file).map_err(|error| format!("{}: {error}", file.display()))?;
        let mut lines = text.lines().map(str::trim);
        if lines.any(|line| line.starts_with(heading)) {
            return read_section(&file, heading, lines).map(Some);
        }
    }
    Ok(None)
}

/// Reads the lines up to the next heading. As in libpq, the first value of a repeated parameter counts.
fn read_section<'a>(
    file: &Path,
    heading: &str,
    lines: impl Iterator<Item = &'a str>,
) -> Result<UrlParameters, String> {
    let file = file.display();
    let mut parameters = UrlParameters::default();
    let mut seen = HashSet::new();
    let section = lines.take_while(|line| !line.starts_with('['));
    for line in section.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let malformed = || format!("{file}: write name=value in each line of {heading}");
        let (name, value) = line.split_once('=').ok_or_else(malformed)?;
        let name = name.trim_end();
        if seen.insert(name) {
            parameters.set(name, value.trim_start());
        }
    }
    Ok(parameters)
}
