//! The database and the lock service.

use std::{
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Context;
use clap::Args;
use fencegate::{
    Locks,
    internal::{
        connect::{self, UrlSource},
        net::url_scheme,
    },
};
use fencegate_gateway::store::Store;

use crate::{settings::read_text_variable, values};

#[derive(Args)]
#[command(next_help_heading = "Servers")]
pub struct StoreArgs {
    /// Settings file [default: fencegate.toml in the working directory, if there is one]
    // Read by `settings`.
    #[arg(long, value_name = "FILE", env, hide_short_help = true)]
    config: Option<PathBuf>,
    /// Database with the fences and their records: postgres://user@host:5432/database or sqlite:FILE
    ///
    /// file:FILE reads the URL from a file. The default is FENCEGATE_STORE, or else DATABASE_URL.
    #[arg(long, alias = "database", value_name = "URL", env, hide_env_values = true,
          value_parser = values::url_source)]
    store: Option<UrlSource>,
}

#[derive(Args)]
#[command(next_help_heading = "Servers")]
pub struct ServerArgs {
    #[command(flatten)]
    store: StoreArgs,
    /// Lock service: etcd://host:2379,..., zookeeper://host:2181,..., redis://host:6379 or
    /// redlock://host:6379,...
    ///
    /// Without it, the database itself grants leases. file:FILE reads the URL from a file.
    #[arg(long, value_name = "URL", env, hide_env_values = true,
          value_parser = values::url_source)]
    locks: Option<UrlSource>,
}

impl StoreArgs {
    /// Returns the URL of the database, if there is one in the arguments or in the environment.
    pub fn url(&self) -> Option<String> {
        given_url(&self.store).or_else(|| read_text_variable("DATABASE_URL"))
    }

    /// Returns the URL of the database, and fails if none is configured.
    pub fn required_url(&self) -> anyhow::Result<String> {
        self.url()
            .context("no database is named: set DATABASE_URL, or give --store postgres://user@host/database")
    }
}

impl ServerArgs {
    pub fn set_store(&mut self, url: UrlSource) {
        self.store.store = Some(url);
    }

    pub fn store_url(&self) -> Option<String> {
        self.store.url()
    }

    pub fn are_given(&self) -> bool {
        self.store.url().is_some() || self.locks().is_some()
    }

    pub fn is_local_by_default(&self) -> bool {
        let is_file = self
            .store
            .url()
            .is_some_and(|url| connect::sqlite_file(&url).is_some());
        is_file && self.locks().is_none() && given_url(&self.store.store).is_none()
    }

    /// Returns the URLs of the database and of the lock service. If neither is configured, the database is
    /// the user's own SQLite file.
    pub fn urls(&self) -> anyhow::Result<(String, Option<String>)> {
        let locks = self.locks();
        match self.store.url() {
            Some(store) => Ok((store, locks)),
            None if locks.is_some() => crate::usage_error(
                "--locks needs --store, and so does FENCEGATE_LOCKS: name the database that keeps the current tokens",
            ),
            None => Ok((format!("sqlite:{}", user_file()?.display()), None)),
        }
    }

    /// Opens the database with at most this many connections, and the lock service.
    pub async fn open(&self, connections: u32) -> anyhow::Result<(Locks, Arc<dyn Store>)> {
        let (store, locks) = self.created_urls()?;
        let given_store = self.store.store.clone().filter(|given| given.url() == store);
        let store = given_store.unwrap_or_else(|| UrlSource::from(&store));
        Ok(fencegate_gateway::open_sources(store, locks.and(self.locks.clone()), connections).await?)
    }

    /// Like [`ServerArgs::urls`], and creates the folder of this user's SQLite file.
    fn created_urls(&self) -> anyhow::Result<(String, Option<String>)> {
        let (store, locks) = self.urls()?;
        if !self.are_given()
            && let Some(folder) = connect::sqlite_file(&store).as_deref().and_then(Path::parent)
        {
            let created = std::fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(folder);
            created.with_context(|| {
                let folder = folder.display();
                format!(
                    "no database is named (--store URL), and the folder {folder} for one cannot be created"
                )
            })?;
        }
        Ok((store, locks))
    }

    fn locks(&self) -> Option<String> {
        given_url(&self.locks)
    }
}

fn given_url(source: &Option<UrlSource>) -> Option<String> {
    non_empty(source.as_ref().map(|source| source.url().to_owned()))
}

fn user_file() -> anyhow::Result<PathBuf> {
    let data = std::env::var_os("XDG_DATA_HOME")
        .map(PathBuf::from)
        .filter(|path| path.is_absolute());
    let data = data.or_else(|| Some(std::env::home_dir()?.join(".local/share")));
    Ok(data
        .context("no database, and no home directory for one: give --store URL")?
        .join("fencegate/fencegate.db"))
}

/// Returns a hint if a Postgres URL is in a variable that fencegate does not read, such as DATABSE_URL or
/// DB_URL.
pub fn unread_database_hint() -> String {
    let unread = std::env::vars_os().filter_map(|(name, value)| {
        let (name, value) = (name.into_string().ok()?, value.into_string().ok()?);
        let is_database = value.contains("://") && url_scheme::strip_postgres(&value).is_some();
        is_database.then(|| (strsim::jaro_winkler(&name, "DATABASE_URL"), name))
    });
    let nearest = unread.max_by(|a, b| a.0.total_cmp(&b.0));
    nearest.map_or_else(String::new, |(_, name)| {
        format!(" ({name} names a Postgres, but fencegate reads DATABASE_URL)")
    })
}

/// An empty value in the settings file counts as none.
pub fn non_empty(value: Option<String>) -> Option<String> {
    value.filter(|value| !value.is_empty())
}
