//! Checks the served tables and functions, for the gateway's start and for `fencegate doctor`.

use std::{collections::HashMap, sync::Arc};

use fencegate::{DatabaseError, internal::database::postgres as database};
use sqlx::{AssertSqlSafe, Row};

use super::{Catalog, FunctionDefinition, ServedObjects, TableDefinition};
use crate::model::{
    FindingEffect, Function, FunctionFence, LOCAL_NAME_PATTERN, ServedFinding, StoreError, Table, TableFence,
};

impl Catalog {
    /// Checks whether these tables and functions can be served together, and returns all findings. The first
    /// call also sets `served`, against which later reads of a table's definition are checked.
    pub(crate) async fn check(
        &self,
        tables: &[Arc<Table>],
        functions: &[Arc<Function>],
    ) -> Result<Vec<ServedFinding>, StoreError> {
        // Before any query, because the gateway also starts while the database is down.
        let _ = self.served.set(ServedObjects {
            tables: tables.to_vec(),
            functions: functions.to_vec(),
        });
        if !tables.is_empty() || !functions.is_empty() {
            match self.time_settings().await {
                Ok(_) => {}
                Err(StoreError::Row(error)) => return Ok(vec![error.into()]),
                Err(error) => return Err(error),
            }
        }
        let schema_grants = self.missing_schema_grants(tables).await?;

        let mut findings = Vec::new();
        let mut fences_and_prefixes = Vec::new();
        for table in tables {
            if let Some(grant) = schema_grants.get(&table.sql_name) {
                let error = table.unusable("the gateway's database role may not use its schema");
                findings.push(ServedFinding {
                    remedy: Some(grant.clone()),
                    ..error.into()
                });
                continue;
            }
            match self.read_table(table).await {
                Ok(definition) => {
                    findings.extend(self.check_table(table, &definition).await?);
                    fences_and_prefixes.push(match &definition.fence {
                        TableFence::Fixed(fence) => fence.as_str().to_owned(),
                        TableFence::Column(source) => source.prefix.clone(),
                    });
                }
                Err(StoreError::Row(error)) => findings.push(error.into()),
                Err(error) => return Err(error),
            }
        }
        for function in functions {
            fences_and_prefixes.push(match &function.fence {
                FunctionFence::Fixed(fence) => fence.as_str().to_owned(),
                FunctionFence::Argument(source) => source.prefix.clone(),
            });
            match self.read_function(function).await {
                Ok(definition) => {
                    findings.extend(self.check_function_privileges(function, &definition).await?);
                }
                Err(StoreError::Row(error)) => findings.push(error.into()),
                Err(error) => return Err(error),
            }
        }
        let is_usable = findings
            .iter()
            .all(|finding| finding.effect != FindingEffect::Unusable);
        if is_usable && self.fence_setting().is_some() {
            match self.require_one_prefix().await {
                Err(StoreError::Row(error)) => findings.push(error.into()),
                checked => checked?,
            }
        }
        findings.extend(self.find_patterns(&fences_and_prefixes).await);
        Ok(findings)
    }

    /// Finds fences and prefixes that look like patterns. Returns no findings if the query fails, because a
    /// hint must not stop the gateway.
    async fn find_patterns(&self, fences_and_prefixes: &[String]) -> Vec<ServedFinding> {
        if fences_and_prefixes.is_empty() {
            return Vec::new();
        }
        let query = || {
            sqlx::query("select distinct fencegate.pattern_warning(name) from unnest($1::text[]) name")
                .bind(fences_and_prefixes)
        };
        let rows = database::rows(&self.pool, query).await.unwrap_or_default();
        rows.iter()
            .filter_map(|row| row.try_get(0).ok())
            .map(|problem| ServedFinding {
                effect: FindingEffect::LiteralPattern,
                problem,
                remedy: None,
            })
            .collect()
    }

    /// Returns the grant for each table whose schema the role may not use, by the table's name in SQL.
    async fn missing_schema_grants(
        &self,
        tables: &[Arc<Table>],
    ) -> Result<HashMap<String, String>, DatabaseError> {
        if tables.is_empty() {
            return Ok(HashMap::new());
        }
        let names = database::column(tables, |table| table.sql_name.as_str());
        let query = || {
            sqlx::query(include_str!("closed_schemas.sql"))
                .bind(&names)
                .bind(LOCAL_NAME_PATTERN)
        };
        let rows = database::rows(&self.pool, query).await?;
        rows.iter()
            .map(|row| Ok((row.try_get(0)?, row.try_get(1)?)))
            .collect()
    }

    /// Returns what makes requests fail for a table that can be served.
    pub(super) async fn check_table(
        &self,
        table: &Table,
        definition: &TableDefinition,
    ) -> Result<Vec<ServedFinding>, DatabaseError> {
        let name = &table.name;
        let key = definition.key.iter().map(String::as_str);
        let columns: Vec<_> = key.chain(definition.fence_column()).collect();
        let query = || {
            sqlx::query(include_str!("privileges.sql"))
                .bind(&definition.identifier)
                .bind(&columns)
                .bind(definition.is_writable)
        };
        let mut findings = Vec::new();
        for row in database::rows(&self.pool, query).await? {
            let action: &str = row.try_get("action")?;
            let effect = if row.try_get("may_be_intended")? {
                FindingEffect::LimitedWrites
            } else {
                FindingEffect::FailingRequests
            };
            findings.push(ServedFinding {
                effect,
                problem: format!("the gateway's database role may not {action} the table {name}"),
                remedy: row.try_get("remedy")?,
            });
        }
        for rule in definition
            .blocking_rules
            .iter()
            .filter(|_| definition.is_writable)
        {
            findings.push(ServedFinding {
                effect: FindingEffect::FailingRequests,
                problem: format!(
                    "the gateway's writes to the table {name} fail where its rule {rule} applies"
                ),
                remedy: Some(
                    "replace the rule with a trigger, or write the table in a served function".into(),
                ),
            });
        }
        // Without a request, there is no tenant whose rows a policy could show.
        if definition.may_select
            && definition.has_row_security
            && !(definition.fence_column().is_some()
                && self.table_security(definition).await?.has_tenant_policy)
            && !self.has_visible_row(definition).await
        {
            findings.push(ServedFinding {
                effect: FindingEffect::FailingRequests,
                problem: format!("row security shows no row of {name} to the gateway's database role"),
                remedy: Some(
                    "if a policy reads the tenant from a setting, serve the table with a fence column, and name \
                     that setting with --fence-setting. Otherwise, if the table has rows, add a policy for that role"
                        .into(),
                ),
            });
        }
        Ok(findings)
    }

    /// Returns what keeps the gateway's role from calling a function that can be served.
    async fn check_function_privileges(
        &self,
        function: &Function,
        definition: &FunctionDefinition,
    ) -> Result<Option<ServedFinding>, DatabaseError> {
        let query = || {
            sqlx::query(include_str!("function_privileges.sql"))
                .bind(&definition.schema)
                .bind(&definition.identifier)
        };
        let Some(row) = database::optional(&self.pool, query).await? else {
            return Ok(None);
        };
        Ok(Some(ServedFinding {
            effect: FindingEffect::FailingRequests,
            problem: format!(
                "the gateway's database role may not call the function {}",
                function.name
            ),
            remedy: row.try_get(0)?,
        }))
    }

    async fn has_visible_row(&self, table: &TableDefinition) -> bool {
        let query = || sqlx::query(AssertSqlSafe(format!("select from {} limit 1", table.identifier)));
        // A locked table tells nothing. A policy that fails hides all rows.
        matches!(
            database::optional(&self.pool, query).await,
            Ok(Some(_)) | Err(DatabaseError::Unavailable(_) | DatabaseError::TransactionTimeout)
        )
    }
}
