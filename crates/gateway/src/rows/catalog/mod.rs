//! Reads the definitions of the served tables and functions from Postgres' catalog, and caches them.

mod cache;
mod check;
mod definitions;
mod fence_prefixes;
mod fingerprint;
mod fragments;
mod function;
mod plain_writes;
mod row_security;
mod table;
mod table_changes;
mod time_defaults;
mod time_settings;

use std::sync::{Arc, OnceLock};

use fencegate::{PrimaryPool, internal::database::postgres as database};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use sqlx::{Row, types::Json};
use tokio::time::Instant;

pub(crate) use self::definitions::Definitions;
use self::{
    cache::{Cache, Lookup, Purpose},
    fingerprint::Fingerprint,
    table_changes::TableChanges,
    time_settings::TimeSettingsSource,
};
pub(super) use self::{
    fragments::DefinitionChecks,
    function::{FunctionDefinition, Returns},
    table::{Column, TableDefinition, UniqueIndex, UniqueIndexKind},
};
use super::types::Types;
use crate::model::{
    FenceSetting, Function, LOCAL_NAME_PATTERN, RowError, Served, ServedFinding, ServedOutline,
    SessionSettings, StoreError, Table,
};

const TABLE_QUERY: &str = concat!(include_str!("table.sql"), include_str!("context.sql"));
const FUNCTION_QUERY: &str = concat!(include_str!("function.sql"), include_str!("context.sql"));

/// All that the gateway serves.
struct ServedObjects {
    tables: Vec<Arc<Table>>,
    functions: Vec<Arc<Function>>,
}

/// The result of `TABLE_QUERY` or `FUNCTION_QUERY`.
struct Described<T> {
    /// The descriptions of all objects that have the name.
    found: Vec<T>,
    types: Types,
    fingerprint: Fingerprint,
}

pub(crate) struct Catalog {
    pool: PrimaryPool,
    time_settings: TimeSettingsSource,
    served: OnceLock<ServedObjects>,
    tables: Cache<TableDefinition>,
    functions: Cache<FunctionDefinition>,
    table_changes: Mutex<TableChanges>,
    /// The result of `require_one_prefix`, until a table is read again. Locked before `tables`.
    prefix_check: Mutex<Option<Result<(), RowError>>>,
}

impl Catalog {
    pub(crate) fn new(pool: PrimaryPool) -> Self {
        Self {
            pool,
            time_settings: TimeSettingsSource::default(),
            served: OnceLock::new(),
            tables: Cache::default(),
            functions: Cache::default(),
            table_changes: Mutex::default(),
            prefix_check: Mutex::default(),
        }
    }

    pub(crate) fn set_session_settings(&self, settings: SessionSettings) {
        let _ = self.time_settings.flags.set(settings);
    }

    fn fence_setting(&self) -> Option<&FenceSetting> {
        self.time_settings.flags.get()?.fence_setting.as_ref()
    }

    /// Returns the definitions, which may come from the cache.
    ///
    /// # Errors
    /// Returns [`RowError::Unusable`] if a table or a function cannot be served.
    pub(crate) async fn cached(&self, served: &[Served<'_>]) -> Result<Definitions, StoreError> {
        let mut definitions = Definitions::default();
        for served in served {
            match *served {
                Served::Table(table) if !definitions.tables.contains_key(&table.name) => {
                    let definition = self.table(table, Purpose::Request).await?;
                    definitions.tables.insert(table.name.clone(), definition);
                }
                Served::Table(_) => {}
                Served::Function(function) => {
                    let definition = self.function(function, Purpose::Request).await?;
                    definitions.functions.insert(function.name.clone(), definition);
                }
            }
        }
        if let Some(setting) = self.fence_setting()
            && served.iter().any(|served| definitions.prefix(*served).is_some())
        {
            Box::pin(self.require_one_prefix()).await?;
            definitions.fence_setting = Some(setting.clone());
        }
        Ok(definitions)
    }

    /// Reads the definitions from the catalog, and updates the cache.
    pub(crate) async fn current(&self, served: &[Served<'_>]) -> Result<Definitions, StoreError> {
        let mut distinct = Vec::new();
        for served in served {
            if !distinct.contains(served) {
                distinct.push(*served);
                match *served {
                    Served::Table(table) => drop(self.read_table_again(table).await?),
                    Served::Function(function) => drop(self.read_function(function).await?),
                }
            }
        }
        self.cached(served).await
    }

    /// Like [`Self::current`], but reads only those tables again whose fingerprint has changed.
    pub(crate) async fn confirmed(&self, served: &[Served<'_>]) -> Result<Definitions, StoreError> {
        let mut changed = Vec::new();
        for served in served {
            if !self.tables.is_current(&self.pool, served.name()).await? {
                changed.push(*served);
            }
        }
        self.current(&changed).await?;
        self.cached(served).await
    }

    /// Returns when the catalog last noticed a change after which no older session may be used.
    pub(crate) fn sessions_outdated_at(&self) -> Option<Instant> {
        self.table_changes.lock().changed_at
    }

    pub(crate) async fn outline(&self, served: Served<'_>) -> Result<ServedOutline, StoreError> {
        Ok(match served {
            Served::Table(table) => self.table(table, Purpose::Outline).await?.outline(),
            Served::Function(function) => self.function(function, Purpose::Outline).await?.outline(),
        })
    }

    async fn table(&self, table: &Table, purpose: Purpose) -> Result<Arc<TableDefinition>, StoreError> {
        match self.tables.get(&self.pool, &table.name, purpose).await? {
            Lookup::Current(definition) => Ok(definition),
            Lookup::Outdated(_refresh) => Box::pin(self.read_table_again(table)).await,
        }
    }

    async fn function(
        &self,
        function: &Function,
        purpose: Purpose,
    ) -> Result<Arc<FunctionDefinition>, StoreError> {
        match self.functions.get(&self.pool, &function.name, purpose).await? {
            Lookup::Current(definition) => Ok(definition),
            Lookup::Outdated(_refresh) => Box::pin(self.read_function(function)).await,
        }
    }

    /// Like [`Self::read_table`]. If the table has changed, also logs what keeps the gateway from using it.
    async fn read_table_again(&self, table: &Table) -> Result<Arc<TableDefinition>, StoreError> {
        let last = self.tables.last(&table.name);
        let definition = self.read_table(table).await?;
        if last.is_some_and(|last| last != definition) {
            let findings = self.check_table(table, &definition).await;
            findings.iter().flatten().for_each(ServedFinding::log);
        }
        Ok(definition)
    }

    /// Reads a definition, and checks that the table can be served. No two tables that are served for writing
    /// may share rows.
    async fn read_table(&self, table: &Table) -> Result<Arc<TableDefinition>, StoreError> {
        let settings = self.time_settings().await?;
        let read = self.describe_table(table, settings).await;
        let mut prefix_check = self.prefix_check.lock();
        *prefix_check = None;
        self.tables.replace(&table.name, read)
    }

    async fn describe_table(
        &self,
        table: &Table,
        settings: &SessionSettings,
    ) -> Result<(TableDefinition, Fingerprint), StoreError> {
        let others = self.other_writable_tables(table);
        let query = || query(TABLE_QUERY, &table.sql_name, settings).bind(&others);
        let Described {
            found,
            types,
            fingerprint,
        } = self.describe(query).await?;
        let definition = TableDefinition::new(table, found, types, &fingerprint)?;
        self.table_changes.lock().record(&table.name, &definition);
        let is_plain = definition.has_plain_reads && (definition.has_plain_writes || !definition.is_writable);
        if !is_plain && let Some(fault) = self.table_security(&definition).await?.fault() {
            return Err(table.unusable(&fault).into());
        }
        Ok((definition, fingerprint))
    }

    /// Returns the names in SQL of the other tables that are served for writing.
    fn other_writable_tables(&self, table: &Table) -> Vec<&str> {
        let tables = self.served.get().into_iter().flat_map(|served| &served.tables);
        let others = tables.filter(|other| other.key.is_none() && other.name != table.name);
        others.map(|other| other.sql_name.as_str()).collect()
    }

    async fn read_function(&self, function: &Function) -> Result<Arc<FunctionDefinition>, StoreError> {
        let settings = self.time_settings().await?;
        let read = self.describe_function(function, settings).await;
        self.functions.replace(&function.name, read)
    }

    async fn describe_function(
        &self,
        function: &Function,
        settings: &SessionSettings,
    ) -> Result<(FunctionDefinition, Fingerprint), StoreError> {
        let query = || query(FUNCTION_QUERY, &function.sql_name, settings);
        let Described {
            found,
            types,
            fingerprint,
        } = self.describe(query).await?;
        let definition = FunctionDefinition::new(function, found, types)?;
        if let Some(fault) = self.function_security(function, &definition).await?.fault() {
            return Err(function.unusable(&fault).into());
        }
        Ok((definition, fingerprint))
    }

    async fn time_settings(&self) -> Result<&SessionSettings, StoreError> {
        self.time_settings.get(&self.pool).await
    }

    async fn describe<T: DeserializeOwned>(
        &self,
        query: impl Fn() -> database::PgQuery<'static> + Send + Sync,
    ) -> Result<Described<T>, StoreError> {
        let row = database::one(&self.pool, query).await?;
        let descriptions: Option<Json<Vec<T>>> = row.try_get("descriptions")?;
        let (Json(types), Json(locale)) = (row.try_get("types")?, row.try_get("locale")?);
        let Json(fingerprint) = row.try_get("fingerprint")?;
        Ok(Described {
            found: descriptions
                .map(|Json(descriptions)| descriptions)
                .unwrap_or_default(),
            types: Types::new(types, locale),
            fingerprint,
        })
    }
}

fn query(query: &'static str, name: &str, settings: &SessionSettings) -> database::PgQuery<'static> {
    sqlx::query(query)
        .bind(name)
        .bind(&settings.time_zone)
        .bind(&settings.date_style)
        .bind(LOCAL_NAME_PATTERN)
}

/// Returns the message for a table or a function that cannot be served, because it is in the schema of
/// fencegate or of Postgres. `object` is its kind and name, such as `table invoice`.
fn internal_object(object: &str) -> String {
    format!(
        "it belongs to fencegate or to Postgres, or is in their schema. If it is yours, move it with `alter {object} \
         set schema public`. A role named fencegate creates everything in fencegate's schema, until you run \
         `alter role fencegate set search_path = public`"
    )
}
