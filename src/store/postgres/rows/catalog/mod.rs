//! Reads the definitions of the served tables and functions from Postgres' catalog, and caches them briefly.

mod check;
mod column_types;
mod fragments;
mod function;
mod table;
mod time_settings;

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use sqlx::{Row, types::Json};
use tokio::time::Instant;

use self::{column_types::ColumnTypes, time_settings::TimeSettingsSource};
pub(super) use self::{
    function::{FunctionDefinition, Returns},
    table::{Column, TableDefinition, UniqueIndex, UniqueIndexKind},
};
use super::types::Types;
use crate::{
    database::postgres as database,
    store::{
        Function, Served, ServedFinding, ServedOutline, SessionSettings, StoreError, Table,
        postgres::request::request_session::TimeSettings,
    },
};

/// How long a definition is used before it is read again.
const DEFINITION_TTL: Duration = Duration::from_secs(1);

const TABLE_QUERY: &str = concat!(
    include_str!("table.sql"),
    include_str!("session_changes.sql"),
    include_str!("context.sql")
);
const FUNCTION_QUERY: &str = concat!(
    include_str!("function.sql"),
    include_str!("session_changes.sql"),
    include_str!("context.sql")
);

/// The definitions of one request, by the names that requests use.
#[derive(Default, PartialEq)]
pub(in crate::store::postgres) struct Definitions {
    tables: BTreeMap<String, Arc<TableDefinition>>,
    functions: BTreeMap<String, Arc<FunctionDefinition>>,
}

impl Definitions {
    pub(super) fn table(&self, table: &Table) -> &TableDefinition {
        &self.tables[&table.name]
    }

    pub(super) fn function(&self, function: &Function) -> &FunctionDefinition {
        &self.functions[&function.name]
    }

    /// Returns whether a write runs the user's code that may leave something in its session.
    pub(in crate::store::postgres) fn needs_reset(&self) -> bool {
        self.setting_names().next().is_some()
    }

    /// Returns the settings that each function, and the triggers of each table, may change.
    pub(in crate::store::postgres) fn setting_names(&self) -> impl Iterator<Item = &str> {
        let of_tables = self
            .tables
            .values()
            .filter_map(|table| table.setting_names.as_deref());
        of_tables.chain(self.functions.values().map(|function| &*function.setting_names))
    }

    /// Returns whether the write of one row of this table can check all of its effects in the same statement.
    pub(in crate::store::postgres) fn is_self_contained(&self, table: &Table) -> bool {
        let table = self.table(table);
        !table.has_late_effects && !table.has_citus && table.setting_names.is_none()
    }

    /// Returns the session's time zone and date style, or `None` if the request uses no table and no
    /// function.
    pub(in crate::store::postgres) fn time_settings(&self) -> Option<&TimeSettings> {
        let of_tables = self.tables.values().map(|table| &table.types);
        let mut types = of_tables.chain(self.functions.values().map(|function| &function.types));
        types.next().map(|types| &types.locale.time_settings)
    }
}

pub(in crate::store::postgres) struct Catalog {
    pool: database::PrimaryPool,
    time_settings: TimeSettingsSource,
    /// The tables that are served for writing. No two of them may share rows.
    writable: OnceLock<Vec<Arc<Table>>>,
    tables: Cache<TableDefinition>,
    functions: Cache<FunctionDefinition>,
    column_types: Mutex<ColumnTypes>,
}

impl Catalog {
    pub(in crate::store::postgres) fn new(pool: database::PrimaryPool) -> Self {
        Self {
            pool,
            time_settings: TimeSettingsSource::default(),
            writable: OnceLock::new(),
            tables: Cache(Mutex::default()),
            functions: Cache(Mutex::default()),
            column_types: Mutex::default(),
        }
    }

    pub(in crate::store::postgres) fn set_session_settings(&self, settings: SessionSettings) {
        let _ = self.time_settings.flags.set(settings);
    }

    /// Returns the definitions, from the cache if they are younger than [`DEFINITION_TTL`].
    ///
    /// # Errors
    /// Returns [`RowError::Unusable`] if a table or a function cannot be served.
    pub(in crate::store::postgres) async fn cached(
        &self,
        served: &[Served<'_>],
    ) -> Result<Definitions, StoreError> {
        self.definitions(served, DEFINITION_TTL).await
    }

    /// Reads the definitions from the catalog, and updates the cache.
    pub(in crate::store::postgres) async fn current(
        &self,
        served: &[Served<'_>],
    ) -> Result<Definitions, StoreError> {
        self.definitions(served, Duration::ZERO).await
    }

    /// Returns when the catalog last noticed that the columns of a served table have other types.
    pub(in crate::store::postgres) fn retyped_at(&self) -> Option<Instant> {
        self.column_types.lock().changed_at
    }

    pub(in crate::store::postgres) async fn outline(
        &self,
        served: Served<'_>,
    ) -> Result<ServedOutline, StoreError> {
        Ok(match served {
            Served::Table(table) => self.table(table, DEFINITION_TTL).await?.outline(),
            Served::Function(function) => self.function(function, DEFINITION_TTL).await?.outline(),
        })
    }

    async fn definitions(&self, served: &[Served<'_>], max_age: Duration) -> Result<Definitions, StoreError> {
        let mut definitions = Definitions::default();
        for served in served {
            match *served {
                Served::Table(table) if !definitions.tables.contains_key(&table.name) => {
                    let definition = self.table(table, max_age).await?;
                    definitions.tables.insert(table.name.clone(), definition);
                }
                Served::Table(_) => {}
                Served::Function(function) => {
                    let definition = self.function(function, max_age).await?;
                    definitions.functions.insert(function.name.clone(), definition);
                }
            }
        }
        Ok(definitions)
    }

    async fn table(&self, table: &Table, max_age: Duration) -> Result<Arc<TableDefinition>, StoreError> {
        if let Some(definition) = self.tables.get(&table.name, max_age) {
            return Ok(definition);
        }
        let last = self.tables.last(&table.name);
        let definition = Box::pin(self.read_table(table)).await?;
        if last.is_some_and(|last| last != definition) {
            let findings = Box::pin(self.check_privileges(table, &definition)).await;
            findings.iter().flatten().for_each(ServedFinding::log);
        }
        Ok(definition)
    }

    /// Reads and checks a definition, at the gateway's start and whenever the cached one is too old.
    async fn read_table(&self, table: &Table) -> Result<Arc<TableDefinition>, StoreError> {
        let others = self.writable.get().into_iter().flatten();
        let others = others.filter(|other| other.name != table.name);
        let others: Vec<_> = others.map(|other| other.sql_name.as_str()).collect();
        let settings = self.time_settings().await?;
        let query = || query(TABLE_QUERY, &table.sql_name, settings).bind(&others);
        let described = self.describe(query).await;
        let definition = described.and_then(|(found, types)| Ok(TableDefinition::new(table, found, types)?));
        if let Ok(definition) = &definition {
            self.column_types.lock().record(&table.name, definition);
        }
        self.tables.replace(&table.name, definition)
    }

    async fn function(
        &self,
        function: &Function,
        max_age: Duration,
    ) -> Result<Arc<FunctionDefinition>, StoreError> {
        if let Some(definition) = self.functions.get(&function.name, max_age) {
            return Ok(definition);
        }
        let settings = self.time_settings().await?;
        let described = Box::pin(self.describe(|| query(FUNCTION_QUERY, &function.sql_name, settings))).await;
        let definition =
            described.and_then(|(found, types)| Ok(FunctionDefinition::new(function, found, types)?));
        self.functions.replace(&function.name, definition)
    }

    async fn time_settings(&self) -> Result<&SessionSettings, StoreError> {
        self.time_settings.get(&self.pool).await
    }

    /// Returns the descriptions of all objects that the query finds, and their types.
    async fn describe<T: DeserializeOwned>(
        &self,
        query: impl Fn() -> database::PgQuery<'static> + Send + Sync,
    ) -> Result<(Vec<T>, Types), StoreError> {
        let row = database::one(&self.pool, query).await?;
        let descriptions: Option<Json<Vec<T>>> = row.try_get("descriptions")?;
        let (Json(types), Json(locale)) = (row.try_get("types")?, row.try_get("locale")?);
        let descriptions = descriptions.map(|Json(descriptions)| descriptions);
        Ok((descriptions.unwrap_or_default(), Types::new(types, locale)))
    }
}

fn query(query: &'static str, name: &str, settings: &SessionSettings) -> database::PgQuery<'static> {
    sqlx::query(query)
        .bind(name)
        .bind(&settings.time_zone)
        .bind(&settings.date_style)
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

/// Definitions by name, each with the time when its last read began or ended.
struct Cache<T>(Mutex<HashMap<String, (Arc<T>, Instant)>>);

impl<T> Cache<T> {
    /// Returns the cached definition, or `None` if it is missing or too old, so that the caller must read it.
    /// Other callers keep using the old definition meanwhile.
    fn get(&self, name: &str, max_age: Duration) -> Option<Arc<T>> {
        let mut entries = self.0.lock();
        let (definition, read_at) = entries.get_mut(name)?;
        if read_at.elapsed() < max_age {
            return Some(definition.clone());
        }
        *read_at = Instant::now();
        None
    }

    fn last(&self, name: &str) -> Option<Arc<T>> {
        self.0.lock().get(name).map(|(definition, _)| definition.clone())
    }

    fn replace(&self, name: &str, definition: Result<T, StoreError>) -> Result<Arc<T>, StoreError> {
        let mut entries = self.0.lock();
        entries.remove(name);
        let definition = Arc::new(definition?);
        entries.insert(name.to_owned(), (definition.clone(), Instant::now()));
        Ok(definition)
    }
}
