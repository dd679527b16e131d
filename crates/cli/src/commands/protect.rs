//! `fencegate protect` and `unprotect`: they call the SQL functions of the same names.

use anyhow::Context;
use clap::{Args, ValueEnum};
use fencegate::{FenceName, internal::database::postgres};
use serde_json::json;

use crate::{
    args::ProtectionArgs,
    output::note,
    protection::{
        all_tables, exemptions, removal,
        tables::{self, Protection},
    },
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
    shared: ProtectionArgs,
}

#[derive(Args)]
pub struct UnprotectCommand {
    /// The table, with its partitions
    #[arg(value_name = "TABLE")]
    table: String,
    #[command(flatten)]
    shared: ProtectionArgs,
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
        let protection = Protection {
            fence,
            column: column.as_deref(),
            mode,
            operations: &self.operations,
            prefix,
        };
        let pool = self.shared.connect()?;
        let transaction = self.shared.begin(&pool).await?;
        let table = self.table.as_deref().context("no table")?;
        let earlier = tables::protect(transaction, table, protection).await?;
        let table = earlier.name;
        let protected_by = match earlier.arguments.as_deref() {
            Some([_, _, mode, ..]) if mode == "optional" => Some(ANY_FENCE.to_owned()),
            Some([_, source, _, prefix, ..]) => Some(describe_source(source, prefix)),
            _ => None,
        };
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
        if tables::is_unknown(&mut transaction, &self.table).await?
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
        let found = tables::find_table(&mut transaction, &self.table).await?;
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
