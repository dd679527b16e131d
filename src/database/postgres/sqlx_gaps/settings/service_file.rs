//! libpq's service files, which have a section of parameters for each service. sqlx 0.9.1 does not read them.

use std::path::{Path, PathBuf};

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
    let missing = named.as_ref().filter(|file| !file.is_file());
    let missing = missing.map(|file| {
        format!(
            "PGSERVICEFILE names {}, which is not a regular file",
            file.display()
        )
    });
    let of_user = named.or_else(|| file_in_home(".pg_service.conf"));
    let of_system = variable("PGSYSCONFDIR").map(|folder| PathBuf::from(folder).join("pg_service.conf"));
    let files = of_user.into_iter().chain(of_system).filter(|file| file.is_file());
    let heading = format!("[{service}]");
    let Some(section) = find_section(files, &heading)? else {
        let remedy = missing.unwrap_or_else(|| "name the file in PGSERVICEFILE".into());
        return Err(format!("no service file has the section {heading}: {remedy}"));
    };
    let warning = missing.map(|missing| format!("{missing}, so {heading} is read from PGSYSCONFDIR"));
    parameters.warnings.extend(warning);
    parameters.fill_from(section);
    Ok(())
}

/// Returns the first section with this heading. A comment may follow the heading, but a section without one
/// has precedence, because earlier releases saw no other.
fn find_section(
    files: impl Iterator<Item = PathBuf>,
    heading: &str,
) -> Result<Option<UrlParameters>, String> {
    let mut commented = None;
    for file in files {
        let text = text::read_file(&file).map_err(|error| format!("{}: {error}", file.display()))?;
        let lines: Vec<_> = text.lines().map(str::trim).collect();
        for (index, line) in lines.iter().enumerate() {
            let section = || read_section(&file, heading, &lines[index + 1..]);
            if *line == heading {
                let mut section = section()?;
                if commented.is_some() {
                    section.warnings.push(format!(
                        "{}: this section {heading} is used, but psql uses an earlier one, whose heading has \
                         a comment: remove one of them",
                        file.display()
                    ));
                }
                return Ok(Some(section));
            } else if line.starts_with(heading) {
                commented.get_or_insert_with(section);
            }
        }
    }
    commented.transpose()
}

/// Reads the lines up to the next heading.
fn read_section(file: &Path, heading: &str, lines: &[&str]) -> Result<UrlParameters, String> {
    let file = file.display();
    let mut parameters = UrlParameters::default();
    let mut written = Vec::new();
    let section = lines.iter().take_while(|line| !line.starts_with('['));
    for line in section.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let malformed = || format!("{file}: write name=value in each line of {heading}");
        let (name, value) = line.split_once('=').ok_or_else(malformed)?;
        let (name, value) = (name.trim_end(), value.trim_start());
        if written
            .iter()
            .any(|&(earlier, other)| earlier == name && other != value)
        {
            parameters.warnings.push(format!(
                "{file}: {name} is repeated in {heading}, and the last value is used, but psql uses only the \
                 first: remove one of them"
            ));
        }
        written.push((name, value));
        parameters.set(name, value);
    }
    Ok(parameters)
}
