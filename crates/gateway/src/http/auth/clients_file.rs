//! The clients file: names of the clients, their credentials and their rights.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    hash::Hash,
};

use serde::{Deserialize, Deserializer, de::Error};

use super::{
    api_key::{ApiKeyId, HashedKey, key_id, mask_keys},
    principal::Principal,
    rights::Rights,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ClientsToml {
    #[serde(default)]
    clients: BTreeMap<String, ClientToml>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table with `keys` and `rights`")]
struct ClientToml {
    #[serde(default, deserialize_with = "hashed_keys")]
    keys: Vec<HashedKey>,
    /// Names in TLS client certificates.
    #[serde(default)]
    certificates: Vec<String>,
    /// Subjects (`sub`) of JWTs.
    #[serde(default)]
    subjects: Vec<String>,
    rights: Rights,
}

/// Its errors never show a value: that may be a plain key, written there by mistake.
fn hashed_keys<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<HashedKey>, D::Error> {
    let value = toml::Value::deserialize(deserializer)?;
    let texts = value
        .as_array()
        .and_then(|keys| keys.iter().map(toml::Value::as_str).collect::<Option<Vec<_>>>());
    let texts = texts.ok_or_else(|| D::Error::custom("keys must be a list of strings"))?;
    texts
        .into_iter()
        .map(|text| text.parse().map_err(D::Error::custom))
        .collect()
}

/// The clients of a file, by credential.
#[derive(Default)]
pub struct ClientsFile {
    pub(super) text: String,
    names: HashSet<String>,
    keys: HashMap<ApiKeyId, (HashedKey, Principal)>,
    certificates: HashMap<String, Principal>,
    subjects: HashMap<String, Principal>,
}

impl ClientsFile {
    /// Parses a file. Errors name the line or the client, and never quote a misplaced key.
    pub fn parse(text: &str) -> Result<Self, String> {
        Self::parse_toml(text).map_err(|error| mask_keys(&error))
    }

    fn parse_toml(text: &str) -> Result<Self, String> {
        let file: ClientsToml = toml::from_str(text).map_err(|error| {
            let before = error.span().and_then(|span| text.get(..span.start));
            let line = before.map(|before| format!("line {}: ", before.matches('\n').count() + 1));
            format!(
                "{}{}",
                line.unwrap_or_default(),
                without_string(error.message()).replace('\n', " ")
            )
        })?;
        let mut clients = Self {
            text: text.to_owned(),
            ..Self::default()
        };
        for (name, client) in file.clients {
            clients
                .add(&name, client)
                .map_err(|error| format!("client {name:?}: {error}"))?;
            clients.names.insert(name);
        }
        Ok(clients)
    }

    fn add(&mut self, name: &str, client: ClientToml) -> Result<(), String> {
        let principal = Principal::new(name, client.rights).map_err(|error| error.to_string())?;
        for key in client.keys {
            let with_key = principal.with_key(key.id);
            insert_unique(&mut self.keys, key.id, (key, with_key), "the id of a key")?;
        }
        for certificate in client.certificates {
            insert_unique(
                &mut self.certificates,
                certificate,
                principal.clone(),
                "a certificate name",
            )?;
        }
        for subject in client.subjects {
            insert_unique(&mut self.subjects, subject, principal.clone(), "a JWT subject")?;
        }
        Ok(())
    }

    /// Returns whether the file has a client of this name.
    pub fn contains(&self, name: &str) -> bool {
        self.names.contains(name)
    }

    /// Returns the client with this API key.
    pub fn by_key(&self, key: &str) -> Option<&Principal> {
        let (hashed, principal) = self.keys.get(&key_id(key)?)?;
        hashed.matches(key).then_some(principal)
    }

    /// Returns the client with this name in its certificates.
    pub fn by_certificate_name(&self, name: &str) -> Option<&Principal> {
        self.certificates.get(name)
    }

    /// Returns the client with this JWT subject.
    pub fn by_subject(&self, subject: &str) -> Option<&Principal> {
        self.subjects.get(subject)
    }
}

/// Removes the value from serde's error for a misplaced string, because it may be a secret of any kind.
fn without_string(message: &str) -> String {
    let quoted = message.strip_prefix("invalid type: string \"");
    match quoted.and_then(|quoted| quoted.rsplit_once("\", expected ")) {
        Some((_, expected)) => format!("invalid type: string, expected {expected}"),
        None => message.to_owned(),
    }
}

/// Inserts a credential. If two clients had the same one, each could act as the other.
fn insert_unique<K: Eq + Hash, V>(
    map: &mut HashMap<K, V>,
    key: K,
    value: V,
    kind: &str,
) -> Result<(), String> {
    match map.insert(key, value) {
        None => Ok(()),
        Some(_) => Err(format!("{kind} is listed twice, here or for another client")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misplaced_key_is_not_shown() {
        for (text, expected) in [
            ("\nclients = 'fgk_secret'", "a map"),
            (
                "[clients]\nworker = 'fgk_secret'",
                "a table with `keys` and `rights`",
            ),
            ("[clients.worker]\nkeys = 'fgk_secret'", "a list of strings"),
            ("[clients.worker]\ncertificates = 'fgk_secret'", "a sequence"),
            (
                "[clients.worker]\nsubjects = '\", expected fgk_secret'",
                "a sequence",
            ),
            ("[clients.worker]\nrights = 'fgk_secret'", "a map"),
        ] {
            let error = ClientsFile::parse(text).err().unwrap();
            assert!(
                error.starts_with("line 2: ") && error.ends_with(expected),
                "{error}"
            );
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
