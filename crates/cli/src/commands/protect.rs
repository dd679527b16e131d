//! `fencegate protect` and `unprotect`: they call the SQL functions of the same names.

use std::time::Duration;

use anyhow::{Context, bail};
use clap::{Args, ValueEnum};
use fencegate::{
    DatabaseError, FenceName,
    internal::{
        database::{
            SqlState,
            postgres::{self, PrimaryPool, SQL_NAME_PATTERN},
        },
        lease::OuterLeases,
        text::shell_word,
    },
};
use serde_json::json;
use sqlx::{
    FromRow, PgConnection, Postgres, Transaction,
    postgres::{PgArguments, PgDatabaseError, types::Oid},
    query::Query,
};

use crate::{
    args::{StoreArgs, values},
    output::{OutputArgs, note},
    protection::{self, all_tables, exemptions, removal},
    usage_error,
};

const ALL_OPERATIONS: &str = "insert,update,delete";

/// What protects a table in optional mode, in messages.
const ANY_FENCE: &str = "any fence, in optional mode";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ProtectionMode {
    /// Refuse the write
    Enforce,
    /// Allow the write, and report it in `fencegate rejections`
    Report,
    /// Allow a write without a token, and refuse a stale token of any fence. Takes no fence
    Optional,
}

#[derive(Args)]
#[command(
    after_help = "Only the owner of the table may protect it. Protecting it again replaces the previous \
        protection, except with --all-tables.\n\nTABLE is quoted as in SQL, or written as it is: invoice, \
        billing.invoice, '\"Invoice\"', Invoice."
)]
pub struct ProtectCommand {
    /// The fence: only its current token may write to the table
    #[arg(
        long,
        value_name = "NAME",
        required_unless_present_any = ["fence_column", "fence_prefix", "mode", "all_tables"],
        conflicts_with = "fence_column"
    )]
    fence: Option<FenceName>,
    /// The column that names the fence of each row
    #[arg(long, value_name = "COLUMN")]
    fence_column: Option<String>,
    /// What precedes the column's value in the fence: with tenant:, the value 7 has the fence tenant:7
    #[arg(
        long,
        value_name = "PREFIX",
        conflicts_with = "fence",
        requires = "fence_column"
    )]
    fence_prefix: Option<String>,
    /// What happens to writes without the current token
    // clap waives the requirement beside a flag that conflicts with --fence, such as --fence-column.
    #[arg(long, value_name = "MODE", default_value = "enforce",
          requires_ifs = [("enforce", "fence"), ("report", "fence")])]
    mode: ProtectionMode,
    /// Protected operations: with update,delete every client may insert
    #[arg(long, value_name = "OPERATION,...", default_value = ALL_OPERATIONS)]
    operations: String,
    /// With --mode optional: protect each table of this schema that has no other protection. `run` then
    /// protects the schema's later tables, too
    #[arg(
        long,
        value_name = "SCHEMA",
        conflicts_with_all = ["table", "fence", "fence_column", "fence_prefix", "operations"]
    )]
    all_tables: Option<String>,
    /// With --all-tables: leave this table unprotected from now on, even if it does not exist yet. Repeat the
    /// flag for several tables
    #[arg(long, value_name = "TABLE", requires = "all_tables", conflicts_with = "table")]
    except: Vec<String>,
    /// The table, with its partitions
    #[arg(value_name = "TABLE", required_unless_present = "all_tables")]
    table: Option<String>,
    #[command(flatten)]
    shared: SharedArgs,
}

#[derive(Args)]
pub struct UnprotectCommand {
    /// The table, with its partitions
    #[arg(value_name = "TABLE")]
    table: String,
    #[command(flatten)]
    shared: SharedArgs,
}

#[derive(Args)]
pub struct SharedArgs {
    /// How long to wait for transactions that use the table or its partitions. Other writers wait meanwhile,
    /// too
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = values::duration)]
    pub lock_timeout: Duration,
    #[command(flatten)]
    pub output: OutputArgs,
    #[command(flatten)]
    store: StoreArgs,
}

impl ProtectCommand {
    pub async fn run(self) -> anyhow::Result<()> {
        match (&self.all_tables, self.mode) {
            (Some(schema), ProtectionMode::Optional) => {
                all_tables::protect(&self.shared, schema, &self.except).await
            }
            (Some(_), _) => usage_error("--all-tables needs --mode optional"),
            (None, _) => self.protect_table().await,
        }
    }

    async fn protect_table(&self) -> anyhow::Result<()> {
        let fence = self.fence.as_ref().map(FenceName::as_str);
        let mode = match self.mode {
            ProtectionMode::Enforce => "enforce",
            ProtectionMode::Report => "report",
            ProtectionMode::Optional => "optional",
        };
        // Like the table's name, the column's name is either quoted as in SQL, or taken literally.
        let unquote = |name: &String| match name.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
            Some(name) => name.replace("\"\"", "\""),
            None => name.clone(),
        };
        let column = self.fence_column.as_ref().map(unquote);
        let prefix = self.fence_prefix.as_deref().unwrap_or_default();
        let protect = |table| {
            sqlx::query("select fencegate.protect($1::oid, $2, $3::name, $4, $5, $6)")
                .bind(table)
                .bind(fence)
                .bind(column.as_deref())
                .bind(mode)
                .bind(&self.operations)
                .bind(prefix)
        };
        let pool = self.shared.connect()?;
        let transaction = self.shared.begin(&pool).await?;
        let table = self.table.as_deref().context("no table")?;
        let (table, protected_by) = execute(transaction, table, protect).await?;
        let source = describe_source(fence.or(self.fence_column.as_deref()).unwrap_or_default(), prefix);
        let stored_source = match fence.or(column.as_deref()) {
            Some(name) => describe_source(name, prefix),
            None => ANY_FENCE.to_owned(),
        };
        if let Some(old) = protected_by.filter(|old| *old != stored_source) {
            note(&format!("until now, {table} was protected by {old}"));
        }
        let mut protected = json!({
            "table": table, "fence": fence, "column": self.fence_column, "mode": mode,
            "operations": self.operations,
        });
        if !prefix.is_empty() {
            protected["fence_prefix"] = prefix.into();
        }
        self.shared.output.print(&protected, || {
            let fence = fence.map_or_else(|| format!("the fence in the column {source}"), str::to_owned);
            let operations = match self.operations.as_str() {
                ALL_OPERATIONS => "writes",
                some => some,
            };
            match self.mode {
                ProtectionMode::Enforce => {
                    format!("{table} accepts {operations} only with the current token of {fence}")
                }
                ProtectionMode::Report => format!(
                    "{table} accepts {operations} without the current token of {fence}, and reports them: \
                        fencegate rejections"
                ),
                ProtectionMode::Optional => {
                    format!(
                        "{table} refuses {operations} with a stale token, and accepts those without a token"
                    )
                }
            }
        })
    }
}

/// Describes a fence, or a fence column with its prefix.
fn describe_source(name: &str, prefix: &str) -> String {
    match prefix {
        "" => name.to_owned(),
        _ => format!("{name} with the prefix {prefix:?}"),
    }
}

impl UnprotectCommand {
    pub async fn run(self) -> anyhow::Result<()> {
        let pool = self.shared.connect()?;
        let mut transaction = self.shared.begin(&pool).await?;
        if lookup_table(&mut transaction, &self.table).await?.is_none()
            && same_name_tables(&mut transaction, &self.table).await?.is_empty()
            && let Some(table) = exemptions::exempt_future_table(&mut transaction, &self.table).await?
        {
            postgres::commit(transaction).await?;
            return self
                .shared
                .output
                .print(&json!({"table": table, "was_protected": false}), || {
                    format!("there is no table {table} yet. If it is created, it stays unprotected")
                });
        }
        let found = find_table(&mut transaction, &self.table).await?;
        let table = found.name;
        let was_protected = found.arguments.is_some();
        removal::unprotect(&self.shared, &pool, transaction, found.oid, &table).await?;
        self.shared
            .output
            .print(&json!({"table": table, "was_protected": was_protected}), || {
                if was_protected {
                    format!("{table} is no longer protected")
                } else {
                    format!("{table} was not protected")
                }
            })
    }
}

/// Finds a table by its name. The name is first parsed as in SQL, and otherwise taken literally.
const TABLE_QUERY: &str = r#"
    select c.oid, format('%I.%I', n.nspname, c.relname) as name,
           -- See fencegate.check_statement. Each argument has a zero byte behind it.
           (select string_to_array(encode(t.tgargs, 'escape'), '\000') from pg_trigger t
             where t.tgrelid = c.oid and t.tgname = 'fencegate_statement') as arguments
      from pg_class c join pg_namespace n on n.oid = c.relnamespace
     where c.oid = coalesce(
               case when $1 ~ $2 then to_regclass($1) end,
               to_regclass((select string_agg(quote_ident(part), '.' order by place)
                              from unnest(string_to_array($1, '.')) with ordinality as p (part, place))))"#;

/// A row of [`TABLE_QUERY`].
#[derive(FromRow)]
pub struct FoundTable {
    pub oid: Oid,
    /// Qualified, and quoted for SQL.
    name: String,
    /// The arguments of its protection's trigger, if it is protected.
    arguments: Option<Vec<String>>,
}

/// Lists tables of this name in all schemas.
const SAME_NAME_QUERY: &str = r#"
    select c.oid::regclass::text
      from pg_class c join pg_namespace n on n.oid = c.relnamespace
     where c.relkind in ('r', 'p') and c.relname in ($1, lower($1), trim('"' from $1)) and n.nspname !~ '^pg_'"#;

/// Returns the error for a role that lacks access to fencegate's schema. Postgres' own error names no role.
const MISSING_GRANT_QUERY: &str = "
    select format(
        'the role %1$I may not use fencegate. As %2$s, run: grant usage on schema fencegate to %1$I',
        current_user, n.nspowner::regrole)
      from pg_namespace n where n.nspname = 'fencegate' and not has_schema_privilege(n.oid, 'usage')";

impl SharedArgs {
    pub fn connect(&self) -> anyhow::Result<PrimaryPool> {
        let url = self.store.required_url()?;
        if url.starts_with("sqlite:") {
            bail!("only tables in Postgres can be protected, and the database is SQLite");
        }
        Ok(postgres::connect(&url, &postgres::PoolSize::default())?.for_current_schema())
    }

    /// Begins a transaction with the lock timeout. Fails if the role may not use fencegate.
    pub async fn begin(&self, pool: &PrimaryPool) -> anyhow::Result<Transaction<'static, Postgres>> {
        let leases = OuterLeases::from_environment();
        let mut transaction = protection::begin(pool, self.lock_timeout, &leases).await?;
        let missing_grant = sqlx::query_scalar::<_, String>(MISSING_GRANT_QUERY);
        if let Some(error) = missing_grant
            .fetch_optional(&mut *transaction)
            .await
            .map_err(explain)?
        {
            bail!(error);
        }
        Ok(transaction)
    }
}

/// Executes a statement on a table, and commits. Returns the table's qualified name, and the fence or fence
/// column of its previous protection.
async fn execute<'q>(
    mut transaction: Transaction<'_, Postgres>,
    table: &str,
    statement: impl FnOnce(Oid) -> Query<'q, Postgres, PgArguments>,
) -> anyhow::Result<(String, Option<String>)> {
    let table = find_table(&mut transaction, table).await?;
    statement(table.oid)
        .execute(&mut *transaction)
        .await
        .map_err(explain)?;
    postgres::commit(transaction).await?;
    let protected_by = match table.arguments.as_deref() {
        Some([_, _, mode, ..]) if mode == "optional" => Some(ANY_FENCE.to_owned()),
        Some([_, source, _, prefix, ..]) => Some(describe_source(source, prefix)),
        _ => None,
    };
    Ok((table.name, protected_by))
}

/// Finds a table, or fails with the tables that the user may have meant.
pub async fn find_table(connection: &mut PgConnection, name: &str) -> anyhow::Result<FoundTable> {
    if let Some(table) = lookup_table(connection, name).await? {
        return Ok(table);
    }
    let tables = same_name_tables(connection, name).await?;
    if tables.is_empty() {
        bail!("there is no table {name} in this database");
    }
    let tables: Vec<_> = tables.iter().map(|table| shell_word(table)).collect();
    bail!(
        "there is no table {name} in the search path. Do you mean {}?",
        tables.join(" or ")
    )
}

async fn lookup_table(connection: &mut PgConnection, name: &str) -> anyhow::Result<Option<FoundTable>> {
    let query = sqlx::query_as(TABLE_QUERY).bind(name).bind(SQL_NAME_PATTERN);
    query.fetch_optional(connection).await.map_err(explain)
}

async fn same_name_tables(connection: &mut PgConnection, name: &str) -> anyhow::Result<Vec<String>> {
    let query = sqlx::query_scalar(SAME_NAME_QUERY).bind(name);
    query.fetch_all(connection).await.map_err(explain)
}

/// Converts a database error for the user. An error that fencegate's functions raise keeps its hint.
pub fn explain(error: sqlx::Error) -> anyhow::Error {
    let postgres_error = error
        .as_database_error()
        .and_then(|error| error.try_downcast_ref::<PgDatabaseError>());
    match SqlState::of(&error).zip(postgres_error) {
        Some((SqlState::LockNotAvailable, _)) => {
            anyhow::anyhow!(
                "other transactions used the table for longer than --lock-timeout: nothing was changed, try \
                    again"
            )
        }
        // Errors that fencegate's functions raise.
        Some((
            SqlState::InvalidParameterValue
            | SqlState::InsufficientPrivilege
            | SqlState::UndefinedColumn
            | SqlState::WrongObjectType
            | SqlState::SyntaxError
            | SqlState::InvalidName
            | SqlState::DependentObjectsStillExist
            | SqlState::ObjectInUse
            | SqlState::MalformedTokenOrName,
            cause,
        )) => {
            let hint = cause.hint().map(|hint| format!(". {hint}")).unwrap_or_default();
            anyhow::anyhow!("{}{hint}", cause.message())
        }
        _ => DatabaseError::from(error).into(),
    }
}
