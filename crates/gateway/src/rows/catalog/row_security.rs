//! Finds the setups in which the user's policies do not keep a request to its tenant, although the gateway
//! makes the tenant's settings.

use fencegate::{DatabaseError, internal::database::postgres as database};
use serde::Deserialize;
use sqlx::{FromRow, types::Json};

use super::{Catalog, FunctionDefinition, TableDefinition};
use crate::model::Function;

/// The result of `row_security.sql`.
#[derive(FromRow)]
pub(super) struct RowSecurity {
    skipped_policy: Option<Json<SkippedPolicy>>,
    /// The signature of an immutable function that reads one of the settings.
    immutable_function: Option<String>,
    lacks_select_policy: bool,
    /// Whether a policy of the table reads one of the settings.
    pub(super) has_tenant_policy: bool,
}

/// A table whose policy reads the tenant, and the role to which Postgres does not apply it.
#[derive(Deserialize)]
struct SkippedPolicy {
    table: String,
    role: String,
    /// Whether the role bypasses all row security. Otherwise it owns the table.
    bypasses: bool,
}

impl RowSecurity {
    /// Returns why the table or the function must not be served, with the remedy.
    pub(super) fn fault(&self) -> Option<String> {
        if let Some(Json(SkippedPolicy {
            table,
            role,
            bypasses,
        })) = &self.skipped_policy
        {
            let (cause, remedy) = if *bypasses {
                (
                    "bypasses row security",
                    "Use a role that is no superuser and lacks bypassrls".into(),
                )
            } else {
                (
                    "owns that table",
                    format!("Run `alter table {table} force row level security`"),
                )
            };
            return Some(format!(
                "a tenant could reach other tenants' rows of {table}. Postgres skips its policy for the role \
                 {role}, which {cause}. {remedy}. If that role is not the gateway's, you can instead give a \
                 view `security_invoker = true`, or a function `security invoker`"
            ));
        }
        if let Some(function) = &self.immutable_function {
            return Some(format!(
                "the function {function} reads the request's tenant or client, but is immutable, so Postgres \
                 would reuse its result for other tenants. Run `alter function {function} stable`"
            ));
        }
        self.lacks_select_policy.then(|| {
            "it has row security, and no policy lets the gateway's database role select rows. Add one with \
             `create policy`"
                .into()
        })
    }
}

impl Catalog {
    pub(super) async fn table_security(&self, table: &TableDefinition) -> Result<RowSecurity, DatabaseError> {
        self.row_security(Some(&table.identifier), None, table.fence_column().is_some())
            .await
    }

    pub(super) async fn function_security(
        &self,
        function: &Function,
        definition: &FunctionDefinition,
    ) -> Result<RowSecurity, DatabaseError> {
        self.row_security(None, Some(definition.oid), function.fence.prefix().is_some())
            .await
    }

    async fn row_security(
        &self,
        relation: Option<&str>,
        function: Option<i64>,
        has_tenants: bool,
    ) -> Result<RowSecurity, DatabaseError> {
        let mut settings = vec!["fencegate.client".to_owned(), "fencegate.fence".to_owned()];
        settings.extend(self.fence_setting().map(|name| name.to_string().to_lowercase()));
        let query = || {
            sqlx::query(include_str!("row_security.sql"))
                .bind(relation)
                .bind(function)
                .bind(&settings)
                .bind(has_tenants)
        };
        Ok(RowSecurity::from_row(&database::one(&self.pool, query).await?)?)
    }
}
