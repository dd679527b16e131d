//! All that the gateway, the program and the tests use besides the public API. It is exempt from semver: any
//! release may change it, so those crates require this one's exact version.

pub mod api {
    pub mod bodies {
        pub use crate::api::bodies::{
            CallOperationRequest, CompleteOperationRequest, JsonText, LOCK_MAY_REMAIN, LeaseResponse,
            MAX_REQUEST_WAIT, NOTHING_RELEASED, OperationKind, OperationRequest, RUN_REASON, RUN_SUCCEEDED,
            RowOperationKind, RowOperationRequest, SENT_PATH, ScheduledTimeList, ShareResponse,
            TransactionResult, WrittenRecord, WrittenRow, milliseconds, rfc3339,
        };
    }

    pub mod violation {
        pub use crate::api::violation::Violation;
    }
}

pub mod connect {
    pub use crate::connect::{
        MAX_CONNECTIONS, OpenDatabase, POOL_SIZES, UrlSource, check, open_lock_service, open_locks,
        sqlite_file,
    };
}

pub mod database {
    pub use crate::database::{DatabaseId, QueueDeadline, SqlClass, SqlState};

    pub mod postgres {
        pub use crate::database::postgres::{
            CommitOutcome, PgQuery, PgSession, PoolLimits, PoolSize, STATEMENT_TIMEOUT, Timestamp,
            WRITE_MAX_IDLE_WITHOUT_PING, acquire, autocommit, begin, begin_statement, begin_with,
            begin_without_standby_check, column, commit, commit_within_deadline, connect, connection_limit,
            is_from_foreign_server, is_from_read_only_server, is_usable_after, one, optional, rows,
            run_alone, send_and_clean_up, within,
        };
    }

    pub mod schema {
        pub use crate::database::schema::{REVISION, SCRIPT, check_migrated, migrate_with};
    }

    pub mod sqlite {
        pub use crate::database::sqlite::{check_sharing, close_files, keep_files_open, migrations};
    }
}

pub mod fence {
    pub use crate::fence::{
        AcquireRequest, Acquisition, Fence, ForceOptions, JobStatus, LostProtection, MisplacedToken,
        NameFilter, ProtectedTable, RunRequest, RunState, ShareRequest, TableRefusal, TakeCondition,
        TakeRequest, TroubledFence, Verdict,
    };

    pub mod postgres {
        pub use crate::fence::postgres::{PostgresFences, refusal, refusal_query};
    }

    pub mod rejections {
        pub use crate::fence::rejections::{
            Rejection, RejectionLog, RejectionSource, StoredRejection, WriteTarget, rejection_reason,
        };
    }

    pub mod sqlite {
        pub mod fenced_transaction {
            pub use crate::fence::sqlite::fenced_transaction::enter;
        }

        pub mod schedule {
            pub use crate::fence::sqlite::schedule::complete;
        }
    }
}

pub mod handler {
    pub mod problem {
        pub use crate::handler::problem::{ApiError, PENDING_WRITE_ADVICE, ProblemType, types};
    }

    pub mod token_header {
        pub use crate::handler::token_header::{FENCING_TOKEN, read_text, required};
    }
}

pub mod lease {
    pub use crate::lease::{
        ForcedRelease, LEASES_VARIABLE, LeaseGrant, LeaseKind, LeaseProvider, MAX_SLOTS, OuterLeases,
    };
}

pub mod lock {
    pub use crate::lock::{
        Attempt, Facts, Lock, LockRequest, LockService, LockServiceAdmin, RequestTimeout, Server, Term,
    };

    #[cfg(feature = "etcd")]
    pub mod etcd {
        pub use crate::lock::etcd::EtcdUrl;
    }

    #[cfg(feature = "redis")]
    pub mod redis {
        pub use crate::lock::redis::RedisUrl;
    }

    #[cfg(feature = "zookeeper")]
    pub mod zookeeper {
        pub use crate::lock::zookeeper::ZookeeperUrl;
    }
}

pub mod net {
    pub mod tls_provider {
        pub use crate::net::tls_provider::{install_ring, ring};
    }

    pub mod url_scheme {
        pub use crate::net::url_scheme::{hint, is_keyword_string, of, strip_postgres};
    }
}

pub mod runtime {
    pub mod background_release {
        pub use crate::runtime::background_release::{UndoGuard, retry, retry_until};
    }

    pub mod clock {
        pub use crate::runtime::clock::Moment;
    }

    pub mod retry {
        pub use crate::runtime::retry::Backoff;
    }
}

pub mod text {
    pub use crate::text::{
        MAX_FILE_MIB, decode, parse_duration, quote, read_bytes, read_file, read_limited, shell_word,
        stray_character, trim, unquote,
    };
}

pub mod types {
    pub mod token {
        pub use crate::types::token::{LockOwner, TokenDigest};
    }
}
