//! The Rust code in the manual of the last release runs on today's library.
//!
//! Each module includes a code block, and adds what the page leaves to its reader.
#![allow(clippy::all, reason = "the manual's code is frozen")]

use fencegate::Locks;
use sqlx::PgPool;
use testkit::{Backend, Session, eventually::CONDITION_TIMEOUT};

use crate::database_url::with_database_url;

macro_rules! include_block {
    ($file:literal) => {
        include!(concat!(
            "../../../../../tests/compatibility/0.3.0/manual/rust/",
            $file
        ));
    };
}

/// Only the guard protects these tables.
const TABLES: &str = "
    create table invoice as select 7 as id, false as paid;
    create table account (id, cents) as values (7, 100), (9, 0);
    create function start_due_jobs() returns void language sql as 'update invoice set paid = true';
    create procedure close_the_day() language sql as 'update invoice set paid = true';
    create procedure bill_customers() language sql as 'update invoice set paid = not paid'";
const IS_PAID: &str = "select paid from invoice";

/// The application that the pages assume.
struct Shop {
    locks: Locks,
    pool: PgPool,
    operator: Session,
    _backend: Backend,
}

impl Shop {
    async fn open() -> Self {
        let backend = Backend::postgres().await;
        let pool = PgPool::connect(&backend.url).await.unwrap();
        let mut operator = backend.session().await;
        operator.must(TABLES).await;
        Self {
            locks: fencegate::connect_with(&pool.connect_options(), None)
                .await
                .unwrap(),
            pool,
            operator,
            _backend: backend,
        }
    }

    async fn acquire(&self) -> fencegate::Lease {
        self.locks.acquire("billing", CONDITION_TIMEOUT).await.unwrap()
    }

    async fn is_paid(&mut self) -> bool {
        self.operator.text(IS_PAID).await == "t"
    }
}

/// Runs a program that starts its own runtime, and asserts that it pays the invoice.
fn assert_program_pays(main: fn() -> Result<(), Box<dyn std::error::Error>>) {
    let url = std::env::var("DATABASE_URL").unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut operator = runtime.block_on(async {
        fencegate::migrate(&PgPool::connect(&url).await.unwrap())
            .await
            .unwrap();
        Session::open(&url).await
    });
    runtime.block_on(operator.must(TABLES));
    main().unwrap();
    assert_eq!(runtime.block_on(operator.text(IS_PAID)), "t");
}

mod readme {
    include_block!("readme.rs");

    #[test]
    fn write_after_the_takeover_is_refused() {
        let test = "rust_manual::readme::";
        super::with_database_url(test, || super::assert_program_pays(main));
    }
}

mod lock_and_write {
    include_block!("lock_and_write.rs");

    /// The real `query!` needs a database while it is compiled.
    mod sqlx {
        pub use ::sqlx::PgPool;

        pub struct Invoice {
            pub id: i32,
        }

        macro_rules! query {
            ($sql:literal) => {
                ::sqlx::query($sql).map(|row: ::sqlx::postgres::PgRow| sqlx::Invoice {
                    id: ::sqlx::Row::get(&row, "id"),
                })
            };
            ($sql:literal, $argument:expr) => {
                ::sqlx::query($sql).bind($argument)
            };
        }
        pub(super) use query;
    }

    #[test]
    fn unpaid_invoice_is_paid() {
        let test = "rust_manual::lock_and_write::";
        super::with_database_url(test, || super::assert_program_pays(main));
    }
}

mod lost_lease {
    include_block!("lost_lease.rs");

    #[tokio::test]
    async fn loss_is_recognized() {
        let mut shop = super::Shop::open().await;
        let lease = shop.acquire().await;
        let db = lease.guard(&shop.pool);
        bill(&lease, &db).await.unwrap();
        shop.operator
            .must("select fencegate.force_release('billing')")
            .await;
        bill(&lease, &db).await.unwrap();
        assert!(shop.is_paid().await);
    }
}

mod guarded_pool {
    include_block!("guarded_pool.rs");

    #[tokio::test]
    async fn only_the_holder_transfers() {
        let mut shop = super::Shop::open().await;
        let lease = shop.acquire().await;
        transfer(&lease, &shop.pool).await.unwrap();
        shop.operator
            .must("select fencegate.force_release('billing')")
            .await;
        transfer(&lease, &shop.pool).await.unwrap_err();
        let cents = "select array(select cents from account order by id)";
        assert_eq!(shop.operator.text(cents).await, "{0,100}");
    }
}

mod older_sqlx {
    use ::sqlx as sqlx08;

    include_block!("sqlx_08.rs");

    #[tokio::test]
    async fn transaction_enters_by_sql() {
        let mut shop = super::Shop::open().await;
        let lease = shop.acquire().await;
        pay(&shop.pool, &lease).await.unwrap();
        assert!(shop.is_paid().await);
    }
}

mod scheduled_jobs {
    include_block!("scheduled_jobs.rs");

    #[tokio::test]
    async fn day_is_closed_once() {
        let mut shop = super::Shop::open().await;
        start(shop.locks.clone(), shop.pool.clone());
        let is_done = "select paid and fencegate.done_for('nightly') is not null from invoice";
        shop.operator.until(is_done).await;
        shop.operator.must("update invoice set paid = false").await;
        close_the_day(&shop.locks, &shop.pool, "2026-12-26")
            .await
            .unwrap();
        assert!(!shop.is_paid().await);
    }
}

mod leader_election {
    include_block!("leader_election.rs");

    #[tokio::test]
    async fn leader_works_until_the_shutdown() {
        let mut shop = super::Shop::open().await;
        let shutdown = shop.operator.until(super::IS_PAID);
        lead(shop.locks.clone(), shop.pool.clone(), shutdown)
            .await
            .unwrap();
        assert!(shop.is_paid().await);
    }
}

mod semaphore {
    include_block!("semaphore.rs");

    #[tokio::test]
    async fn first_slot_is_acquired_and_released() {
        let mut shop = super::Shop::open().await;
        export(&shop.locks).await.unwrap();
        let free = "select name from fencegate.fences where not held and number > 0";
        assert_eq!(shop.operator.text(free).await, "export.slot-1");
    }
}

mod share {
    include_block!("share.rs");

    #[tokio::test]
    async fn only_worker_bills_every_tenant() {
        let mut shop = super::Shop::open().await;
        let tenants = "
            create table tenant (id, billed) as values (7, false), (8, false);
            create procedure bill_tenant(fence text) language sql
                as $$update tenant set billed = true where 'tenant:' || id = fence$$";
        shop.operator.must(tenants).await;
        tokio::select! {
            stopped = serve(shop.locks.clone(), shop.pool.clone()) => panic!("{stopped:?}"),
            () = shop.operator.until("select bool_and(billed) from tenant") => {}
        }
    }
}

mod external_lock {
    include_block!("external_locks.rs");

    #[derive(Clone)]
    struct HeldLock;

    impl MyLock for HeldLock {
        async fn renew(self) -> std::io::Result<bool> {
            Ok(true)
        }
    }

    #[tokio::test]
    async fn holder_pays() {
        let mut shop = super::Shop::open().await;
        bill(shop.locks.clone(), &shop.pool, HeldLock).await.unwrap();
        assert!(shop.is_paid().await);
    }
}

mod passing_a_token {
    include_block!("passing_a_token.rs");

    #[tokio::test]
    async fn handler_writes_only_with_the_current_token() {
        let mut shop = super::Shop::open().await;
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = testkit::gateway::HttpClient::new(listener.local_addr().unwrap().port());
        let router = axum::Router::new().route("/{id}", axum::routing::post(pay));
        tokio::spawn(axum::serve(listener, router.with_state(shop.pool.clone())).into_future());

        let stale = shop.operator.take("billing").await.expose();
        let current = shop.operator.take("billing").await.expose();
        for (token, status) in [(stale, 412), (current, 200)] {
            client.request("POST", "/7").token(&token).await.expect(status);
            assert_eq!(shop.is_paid().await, status == 200);
        }
    }
}

mod application_tests {
    use fencegate::{Error, Lease, Locks};
    use sqlx::PgPool;

    include_block!("application_job.rs");

    async fn create_tables(pool: &PgPool) -> sqlx::Result<()> {
        sqlx::raw_sql(super::TABLES).execute(pool).await.map(drop)
    }

    #[test]
    fn recipe_passes() {
        // Inside a function, the test runner does not find the recipe, which needs a server.
        #[allow(unnameable_test_items)]
        mod recipe {
            use super::{bill, create_tables};

            include_block!("application_test.rs");

            pub fn run() {
                stale_job_pays_nothing().unwrap();
            }
        }
        super::with_database_url("rust_manual::application_tests::", recipe::run);
    }
}
