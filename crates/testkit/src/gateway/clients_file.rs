//! A clients file: names, API keys and rights.

use std::path::PathBuf;

use fencegate_gateway::http::{
    Config,
    auth::{ApiKey, Authentication, Credentials, Jwt},
};
use serde_json::Value;
use tempfile::TempDir;

pub struct ClientsFile {
    pub folder: TempDir,
    /// Names, keys and rights.
    pub clients: Vec<(String, ApiKey, Value)>,
}

impl ClientsFile {
    /// Creates a file with these clients, and a key for each.
    pub fn new<const N: usize>(clients: [(&str, Value); N]) -> Self {
        let clients = clients.map(|(name, rights)| (name.to_owned(), ApiKey::generate().unwrap(), rights));
        let file = Self {
            folder: crate::folder("clients"),
            clients: clients.into(),
        };
        let entries = file.clients.iter().map(|(name, key, rights)| {
            let rights = rights.as_object().unwrap().iter();
            let rights: Vec<_> = rights
                .map(|(fences, rights)| format!("{fences:?} = {rights}"))
                .collect();
            format!(
                "[clients.{name:?}]\nkeys = [\"{}\"]\nrights = {{ {} }}\n",
                key.hashed(),
                rights.join(", ")
            )
        });
        std::fs::write(file.path(), entries.collect::<String>()).unwrap();
        file
    }

    pub fn path(&self) -> PathBuf {
        self.folder.path().join("clients.toml")
    }

    /// Appends an entry in TOML.
    pub fn append(&self, entry: &str) {
        let text = std::fs::read_to_string(self.path()).unwrap();
        std::fs::write(self.path(), text + entry).unwrap();
    }

    /// Returns the key of a client.
    pub fn key(&self, name: &str) -> &str {
        let client = self.clients.iter().find(|(known, ..)| known == name);
        client.unwrap().1.expose()
    }

    /// Returns the configuration of a gateway that knows these clients, and accepts these JWTs.
    pub fn config(&self, jwt: Option<Jwt>) -> Config {
        let mut credentials = Credentials::default();
        credentials.clients = Some(self.path());
        credentials.jwt = jwt;
        let mut config = Config::default();
        config.authentication = Some(Authentication::load(credentials).unwrap());
        config
    }
}
