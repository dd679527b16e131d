//! Parser of connection strings: the URLs and keyword strings of libpq, and the URLs of SQLAlchemy, Django,
//! JDBC, Prisma and Rails.
//!
//! Errors never show a value, which may be a part of the password.

use std::{collections::BTreeMap, path::Path};

use crate::net::{
    server_url::{decode, split_login},
    url_scheme,
};

const KEYWORD_FORMAT: &str =
    "write name=value for each parameter, with single quotes around a value that has spaces";

/// The values of `sslmode`, from the weakest to the strongest.
const SSL_MODES: [&str; 6] = [
    "disable",
    "allow",
    "prefer",
    "require",
    "verify-ca",
    "verify-full",
];

/// Connection parameters, by the names that libpq has for them.
#[derive(Default)]
pub(super) struct UrlParameters {
    values: BTreeMap<String, String>,
}

impl UrlParameters {
    /// Parses a URL or a keyword string.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut parameters = Self::default();
        if url_scheme::is_keyword_string(text) {
            parameters.read_keywords(text)?
        } else {
            parameters.read_url(text)?
        }
        Ok(parameters)
    }

    /// Sets a parameter, and translates the spellings of other drivers. An empty value unsets it, except
    /// `sslmode`. A value of `options` is appended to an earlier one.
    pub(super) fn set(&mut self, name: &str, value: &str) {
        let (name, value) = match (name, plain_name(name).as_str(), value) {
            // The default. A pooler may refuse `options`.
            ("schema" | "currentSchema" | "schema_search_path", _, "public") => return,
            // Prisma has a name here, and the others have a list of quoted names.
            ("schema", ..) => return self.set("options[search_path]", &format!("\"{value}\"")),
            ("currentSchema" | "schema_search_path", ..) => ("options[search_path]", value),
            ("connectTimeout", ..) => ("connect_timeout", value),
            // That is its meaning for libpq.
            ("ssl", _, "true") if self.values.contains_key("sslmode") => {
                return self.raise_ssl_mode("require");
            }
            ("ssl", _, "true") => return self.raise_ssl_mode("verify-full"),
            ("ssl", _, "false") => return self.raise_ssl_mode("disable"),
            (_, "ssl", _) => return self.raise_ssl_mode(value),
            (_, "requiressl", "1") => return self.raise_ssl_mode("require"),
            (_, "sslmode", "no-verify") => ("sslmode", "require"),
            (_, "sslmode", _) => ("sslmode", value),
            (_, "sslrootcert" | "sslca", _) => ("sslrootcert", value),
            (_, "sslcert", _) => ("sslcert", value),
            (_, "sslkey", _) => ("sslkey", value),
            (_, "channelbinding", _) => ("channel_binding", value),
            _ => (name, value),
        };
        match (name, self.values.get_mut(name)) {
            ("options", Some(earlier)) => *earlier = format!("{earlier} {value}"),
            // An empty sslmode is probably a variable that was meant to be set.
            _ if value.is_empty() && name != "sslmode" => drop(self.values.remove(name)),
            _ => drop(self.values.insert(name.to_owned(), value.to_owned())),
        }
    }

    /// Sets `sslmode` for a parameter of another name, such as `ssl`, unless that would weaken it.
    fn raise_ssl_mode(&mut self, mode: &str) {
        // An unknown value ranks highest, so that it stays and is reported.
        let strength = |mode: &str| {
            let position = SSL_MODES
                .iter()
                .position(|known| known.eq_ignore_ascii_case(mode));
            position.unwrap_or(SSL_MODES.len())
        };
        let earlier = self.values.get("sslmode");
        if earlier.is_none_or(|earlier| strength(earlier) < strength(mode)) {
            self.values.insert("sslmode".into(), mode.into());
        }
    }

    /// Adds the parameters that are not set yet.
    pub(super) fn fill_from(&mut self, defaults: Self) {
        for (name, value) in defaults.values {
            self.values.entry(name).or_insert(value);
        }
    }

    /// Removes a parameter, and returns its value.
    pub(super) fn take(&mut self, name: &str) -> Option<String> {
        self.values.remove(name)
    }

    /// Removes the parameters whose name matches, and returns them.
    pub(super) fn take_all(&mut self, matches: impl Fn(&str) -> bool) -> Vec<(String, String)> {
        self.values.extract_if(.., |name, _| matches(name)).collect()
    }

    fn read_url(&mut self, url: &str) -> Result<(), String> {
        let rest = url_scheme::strip_postgres(url).ok_or("it does not begin with postgres://")?;
        // JDBC has URLs without a host: jdbc:postgresql:database.
        let (login, rest) = match rest.strip_prefix("//") {
            Some(rest) => split_login(rest).map(|(login, rest)| (login, rest.to_owned()))?,
            None if rest.split('?').next().is_some_and(|path| path.contains('@')) => {
                return Err("it must have exactly two slashes before the user: write postgres://".into());
            }
            None => (None, format!("/{rest}")),
        };
        let login = login.unwrap_or_default();
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let (address, query) = rest.split_once('?').unwrap_or((&rest, ""));
        let (servers, database) = address.split_once('/').unwrap_or((address, ""));
        let (hosts, ports): (Vec<_>, Vec<_>) = servers.split(',').map(split_port).unzip();
        self.set("user", &decode_text(user)?);
        self.set("password", &decode_text(password)?);
        self.set("host", &decode_text(&hosts.join(","))?);
        if ports.iter().any(|port| !port.is_empty()) {
            self.set("port", &ports.join(","));
        }
        self.set("dbname", &decode_text(database.trim_start_matches('/'))?);
        let is_for_libpq = url.starts_with("postgres:") || url.starts_with("postgresql:");
        let mut host_parameters = Vec::new();
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            // Other drivers write a space as a plus sign. To libpq, `options=-c+name=value` has no meaning.
            let is_form_encoded = !is_for_libpq || name == "options" && !value.contains("%20");
            let value = value.replace('+', if is_form_encoded { " " } else { "+" });
            let (name, value) = (decode_text(name)?, decode_text(&value)?);
            // pgjdbc reads `ssl` only if there is no `sslmode`.
            if url.starts_with("jdbc:") && name == "ssl" && self.values.contains_key("sslmode") {
                continue;
            }
            self.set(&name, &value);
            if name == "host" {
                host_parameters.push(value);
            }
        }
        self.read_repeated_hosts(&host_parameters);
        Ok(())
    }

    /// Reads SQLAlchemy's `host=a:5432&host=b:5432`. To libpq, only the last `host` counts, and that meaning
    /// stays unless the last one has a port.
    fn read_repeated_hosts(&mut self, hosts: &[String]) {
        if hosts
            .last()
            .is_some_and(|last| split_host_parameter(last).is_some())
        {
            let servers = hosts
                .iter()
                .map(|host| split_host_parameter(host).unwrap_or((host, "")));
            let (hosts, ports): (Vec<_>, Vec<_>) = servers.unzip();
            self.set("host", &hosts.join(","));
            self.set("port", &ports.join(","));
        }
    }

    /// Reads `host=db port = 5432 password='it\'s secret'`.
    fn read_keywords(&mut self, text: &str) -> Result<(), String> {
        let mut rest = text.trim_start();
        while !rest.is_empty() {
            let (name, value) = rest.split_once('=').ok_or(KEYWORD_FORMAT)?;
            let (name, value) = (name.trim_end(), value.trim_start());
            if name.contains(char::is_whitespace) {
                return Err(KEYWORD_FORMAT.into());
            }
            let (value, after) = split_value(value).ok_or(KEYWORD_FORMAT)?;
            self.set(name, &value);
            rest = after.trim_start();
        }
        Ok(())
    }
}

/// Returns a name in lower case, without underscores and hyphens: `SSL_MODE` means `sslmode`.
pub(super) fn plain_name(name: &str) -> String {
    name.to_ascii_lowercase().replace(['_', '-'], "")
}

/// Splits `host:port` or `[v6]:port`. The port is empty if there is none.
fn split_port(server: &str) -> (&str, &str) {
    match server.strip_prefix('[').and_then(|server| server.split_once(']')) {
        Some((host, port)) => (host, port.strip_prefix(':').unwrap_or(port)),
        None => server.split_once(':').unwrap_or((server, "")),
    }
}

/// Splits the value of a parameter `host`, if it has the form `host:port`. A list, an IPv6 address without
/// brackets and the name of an existing folder have no port.
fn split_host_parameter(value: &str) -> Option<(&str, &str)> {
    let (host, port) = split_port(value);
    let has_port = port.parse::<u16>().is_ok() && !host.contains(',') && !Path::new(value).is_dir();
    has_port.then_some((host, port))
}

/// Returns the value with which a part of a keyword string begins, and the text after it. Returns `None` if
/// its quote is not closed.
fn split_value(text: &str) -> Option<(String, &str)> {
    let is_quoted = text.starts_with('\'');
    let (mut characters, mut value) = (text[usize::from(is_quoted)..].chars(), String::new());
    while let Some(character) = characters.next() {
        match character {
            '\\' => value.extend(characters.next()),
            '\'' if is_quoted => return Some((value, characters.as_str())),
            _ if character.is_whitespace() && !is_quoted => break,
            _ => value.push(character),
        }
    }
    (!is_quoted).then_some((value, characters.as_str()))
}

fn decode_text(text: &str) -> Result<String, &'static str> {
    let text = String::from_utf8(decode(text).into_owned()).ok();
    text.filter(|text| !text.contains('\0'))
        .ok_or("it has a percent-encoded part that is not text in UTF-8: write % as %25")
}
