//! The error codes of Postgres that fencegate tells apart, and their classes.

/// Defines [`SqlState`] from one table of names and codes.
macro_rules! sqlstates {
    ($($(#[$comment:meta])* $name:ident = $code:literal,)*) => {
        /// An SQLSTATE. The appendix "Error Codes" of Postgres' manual lists those that are not fencegate's.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum SqlState {
            $($(#[$comment])* #[doc = $code] $name,)*
        }

        impl SqlState {
            /// Returns the five characters of the code.
            pub fn code(self) -> &'static str {
                match self {
                    $(Self::$name => $code,)*
                }
            }

            fn from_code(code: &str) -> Option<Self> {
                match code {
                    $($code => Some(Self::$name),)*
                    _ => None,
                }
            }
        }
    };
}

sqlstates! {
    TransactionResolutionUnknown = "08007",
    ProtocolViolation = "08P01",
    FeatureNotSupported = "0A000",
    CardinalityViolation = "21000",
    SequenceLimitExceeded = "2200H",
    InvalidParameterValue = "22023",
    /// The database's encoding lacks a character.
    UntranslatableCharacter = "22P05",
    NotNullViolation = "23502",
    ForeignKeyViolation = "23503",
    UniqueViolation = "23505",
    CheckViolation = "23514",
    /// fencegate's functions raise it if they need a read committed transaction.
    InvalidTransactionState = "25000",
    /// The statement cannot run in a transaction block.
    ActiveTransaction = "25001",
    ReadOnlyTransaction = "25006",
    InFailedTransaction = "25P02",
    IdleInTransactionTimeout = "25P03",
    /// Postgres has terminated the session at its `transaction_timeout`.
    TransactionTimeout = "25P04",
    UndefinedPreparedStatement = "26000",
    /// `pg_hba.conf` does not allow the connection.
    InvalidAuthorization = "28000",
    DependentObjectsStillExist = "2BP01",
    /// A procedure has tried to commit inside a transaction block.
    InvalidTransactionTermination = "2D000",
    UndefinedCursor = "34000",
    UndefinedSchema = "3F000",
    SerializationFailure = "40001",
    DeadlockDetected = "40P01",
    InsufficientPrivilege = "42501",
    SyntaxError = "42601",
    InvalidName = "42602",
    UndefinedColumn = "42703",
    /// Also an unknown setting.
    UndefinedObject = "42704",
    DatatypeMismatch = "42804",
    WrongObjectType = "42809",
    /// Also an unknown operator.
    UndefinedFunction = "42883",
    /// The statement has a value for a generated column.
    GeneratedAlways = "428C9",
    UndefinedTable = "42P01",
    DuplicatePreparedStatement = "42P05",
    /// No unique index has the columns of `on conflict`.
    InvalidColumnReference = "42P10",
    TooManyConnections = "53300",
    /// Such as `temp_file_limit`.
    ConfigurationLimitExceeded = "53400",
    NotInPrerequisiteState = "55000",
    ObjectInUse = "55006",
    LockNotAvailable = "55P03",
    /// Also after a `statement_timeout`.
    QueryCancelled = "57014",
    /// Also after `pg_terminate_backend`.
    AdminShutdown = "57P01",
    /// Another session has crashed.
    CrashShutdown = "57P02",
    CannotConnectNow = "57P03",
    DatabaseDropped = "57P04",
    IdleSessionTimeout = "57P05",
    /// A `raise` that names no code.
    RaiseException = "P0001",

    // fencegate's own codes: see docs/clients/sql.md.
    TokenStale = "ZF001",
    TokenNotRenewed = "ZF002",
    MalformedTokenOrName = "ZF004",
    /// The fence is held through another lock service.
    LockedElsewhere = "ZF007",
    /// An earlier transaction has completed the run.
    AlreadyCompleted = "ZF008",
    /// The release of a scheduled run has not stated its outcome.
    OutcomeRequired = "ZF009",
}

#[cfg(any(feature = "postgres-base", feature = "sqlite-base"))]
impl SqlState {
    /// Returns the code that the server reported, if it is in the table.
    pub fn of(error: &sqlx::Error) -> Option<Self> {
        Self::from_code(&error.as_database_error()?.code()?)
    }

    /// Returns whether the server reported this code.
    pub fn matches(self, error: &sqlx::Error) -> bool {
        Self::of(error) == Some(self)
    }

    /// Returns whether the server has closed the session for a reason other than its statements.
    pub(crate) fn is_shutdown(self) -> bool {
        matches!(
            self,
            Self::AdminShutdown
                | Self::CrashShutdown
                | Self::CannotConnectNow
                | Self::DatabaseDropped
                | Self::IdleSessionTimeout
        )
    }
}

/// The class of an SQLSTATE, which is its first two characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SqlClass {
    /// Poolers report a lost server with it.
    Connection,
    Data,
    TransactionState,
    Authorization,
    SchemaName,
    TransactionRollback,
    /// Missing objects and syntax errors. Some types also report malformed values with it.
    SyntaxOrAccess,
    InsufficientResources,
    /// Such as the length of an index entry.
    ProgramLimit,
    ObjectState,
    OperatorIntervention,
    System,
    Internal,
    Fencegate,
    Other,
}

#[cfg(any(feature = "postgres-base", feature = "sqlite-base"))]
impl SqlClass {
    /// Returns `None` if the error has no SQLSTATE. SQLite's codes are shorter.
    pub fn of(error: &sqlx::Error) -> Option<Self> {
        let code = error.as_database_error()?.code().filter(|code| code.len() == 5)?;
        Some(match code.get(..2)? {
            "08" => Self::Connection,
            "22" => Self::Data,
            "25" => Self::TransactionState,
            "28" => Self::Authorization,
            "3F" => Self::SchemaName,
            "40" => Self::TransactionRollback,
            "42" => Self::SyntaxOrAccess,
            "53" => Self::InsufficientResources,
            "54" => Self::ProgramLimit,
            "55" => Self::ObjectState,
            "57" => Self::OperatorIntervention,
            "58" => Self::System,
            "XX" => Self::Internal,
            "ZF" => Self::Fencegate,
            _ => Self::Other,
        })
    }

    /// Returns whether the server or the connection has failed. A statement that was cancelled or has timed
    /// out counts too.
    pub fn is_outage(self) -> bool {
        matches!(
            self,
            Self::Connection | Self::InsufficientResources | Self::OperatorIntervention | Self::System
        )
    }

    /// Returns whether the cause is an outage, a lock or the transaction, and not the statement's values.
    pub fn is_transient(self) -> bool {
        self.is_outage()
            || matches!(
                self,
                Self::TransactionState | Self::TransactionRollback | Self::ObjectState
            )
    }
}
