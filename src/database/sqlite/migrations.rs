//! Creates and upgrades fencegate's tables in an SQLite file.
//!
//! A program looks at the migrations only when it opens the file. An older one that has the file open would
//! go on by its old rules, so an upgrade needs the file to itself. The first tables need only the write lock,
//! so that an application can keep its own connections to a file that it shares with fencegate.

use sqlx::{
    Connection, SqlSafeStr, SqliteConnection, SqlitePool,
    migrate::{Migration, MigrationType, Migrator},
};

use super::DatabaseError;

/// Pairs the names of files in `migrations/sqlite` with their SQL. sqlx's own macro would compile sqlx and
/// its database drivers a second time.
macro_rules! include_migrations {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("../../../migrations/sqlite/", $name, ".sql")))),*]
    };
}

const FILES: &[(&str, &str)] = include_migrations![
    "20261217000000_create_tables",
    "20261218000000_create_number_floor",
    "20270105000000_create_commit_count_and_history",
];

/// The migrations of fencegate's tables, in order.
pub fn migrations() -> Migrator {
    let migrations = FILES.iter().map(|(name, sql)| {
        let (version, description) = name
            .split_once('_')
            .expect("a migration has a version and a description");
        let version = version.parse().expect("the version of a migration is a number");
        Migration::new(
            version,
            description.replace('_', " ").into(),
            MigrationType::Simple,
            sql.into_sql_str(),
            false,
        )
    });
    let mut migrator = Migrator::with_migrations(migrations.collect());
    migrator.dangerous_set_table_name("migration");
    migrator
}

/// The state of fencegate's tables in a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tables {
    Missing,
    Outdated,
    Current,
}

impl Tables {
    async fn read(connection: &mut SqliteConnection) -> Result<Self, DatabaseError> {
        let query = sqlx::query_scalar::<_, i64>("select version from migration");
        let applied = match query.fetch_all(connection).await.map_err(DatabaseError::from) {
            Err(DatabaseError::NotMigrated(_)) => return Ok(Self::Missing),
            applied => applied?,
        };
        let migrator = migrations();
        let known = migrator.iter().filter(|known| applied.contains(&known.version));
        Ok(match known.count() {
            0 => Self::Missing,
            count if count < FILES.len() => Self::Outdated,
            _ => Self::Current,
        })
    }
}

/// Applies the missing migrations. The pool must have only one connection so far.
///
/// Returns [`Tables::Outdated`] if an upgrade is due, but another connection has the file open. Close the
/// pool before the next attempt, because the other connection may wait for the same upgrade.
pub(super) async fn apply(pool: &SqlitePool) -> Result<Tables, DatabaseError> {
    let mut connection = pool.acquire().await?;
    match Tables::read(&mut connection).await? {
        Tables::Missing => create(&mut connection).await,
        Tables::Outdated => {
            // Closing the connection gives the file back to the others.
            let mut connection = connection.detach();
            let upgraded = upgrade(&mut connection).await;
            connection.close().await?;
            upgraded
        }
        // This only compares the checksums, and looks for migrations of a newer version.
        Tables::Current => run(&mut connection).await,
    }
}

async fn create(connection: &mut SqliteConnection) -> Result<Tables, DatabaseError> {
    // The migrator has no lock for SQLite, and two processes may open an empty file at once.
    let mut transaction = connection.begin_with("begin immediate").await?;
    // The other process may be an older one.
    if Tables::read(&mut transaction).await? == Tables::Outdated {
        return Ok(Tables::Outdated);
    }
    let tables = run(&mut transaction).await?;
    transaction.commit().await?;
    Ok(tables)
}

async fn upgrade(connection: &mut SqliteConnection) -> Result<Tables, DatabaseError> {
    // With a write-ahead log, even an idle connection has a shared lock on the file, which makes the
    // exclusive lock fail. Do not wait for it, or two processes that upgrade would wait for each other.
    let exclusive = sqlx::raw_sql("pragma busy_timeout = 0; pragma locking_mode = exclusive");
    exclusive.execute(&mut *connection).await?;
    let begun = connection.begin_with("begin immediate").await;
    let mut transaction = match begun.map_err(DatabaseError::from) {
        Err(DatabaseError::Conflict(_)) => return Ok(Tables::Outdated),
        begun => begun?,
    };
    let tables = run(&mut transaction).await?;
    transaction.commit().await?;
    Ok(tables)
}

/// A migration is not counted as a commit, because that could hide the restore of an old backup.
async fn run(connection: &mut SqliteConnection) -> Result<Tables, DatabaseError> {
    // With `Migrator::run`, this future would not be `Send`.
    migrations().run_direct(None, connection, false).await?;
    Ok(Tables::Current)
}
