//! The gateway serves nothing whose policy would not keep a request to its tenant.

use std::sync::Arc;

use fencegate_gateway::store::{FindingEffect, SessionSettings};
use testkit::{Backend, Session};

const SCHEMA: &str = "
    drop schema public cascade; create schema public; grant all on schema public to public;
    alter role gateway nobypassrls;
    create table payment (id int primary key, tenant int); insert into payment values (1, 7), (2, 8);
    alter table payment owner to app, enable row level security;
    create function tenant() returns int language sql stable
        as $$ select nullif(current_setting('App.Tenant_Id', true), '')::int $$;
    create policy own on payment using (tenant = tenant());
    create function settle(tenant int) returns void language sql as 'update payment set id = id';
    create view report as select * from payment;
    alter view report owner to clerk; alter function settle owner to app;
    create table note (id int primary key, tenant int);
    grant all on all tables in schema public to gateway, clerk";

const TABLE: &str = "payment:fence-column=tenant";
const VIEW: &str = "report:key=id:fence-column=tenant";
const FUNCTION: &str = "settle:fence-argument=tenant";

const OWNED: &str = "alter table payment owner to gateway";
const IMMUTABLE: &str = "alter function tenant immutable";
const FORCE: &str = "alter table payment force row level security";

/// A change of the schema, what is served, and a part of the reason for which it is refused.
const REFUSED: &[(&str, &str, &str)] = &[
    (OWNED, FUNCTION, "role gateway, which owns"),
    (
        "alter role gateway bypassrls",
        FUNCTION,
        "role gateway, which bypasses",
    ),
    (
        "alter function settle security definer",
        FUNCTION,
        "role app, which owns",
    ),
    ("alter view report owner to app", VIEW, "role app, which owns"),
    (
        "alter view report owner to app;
         alter policy own on payment using (tenant::text = current_setting('fencegate.fence'))",
        VIEW,
        "role app, which owns",
    ),
    (
        "alter view report rename to inner_report; alter view inner_report owner to postgres;
         create view report as table inner_report; alter view report owner to gateway",
        VIEW,
        "role postgres, which bypasses",
    ),
    (IMMUTABLE, TABLE, "alter function tenant() stable"),
    (IMMUTABLE, FUNCTION, "alter function tenant() stable"),
    (
        "create function client() returns text immutable return current_setting('fencegate.client');
         alter table note add author text; alter table note alter author set default client()",
        "note:fence=notes",
        "alter function client() stable",
    ),
    ("alter policy own on payment to app", TABLE, "no policy lets"),
    (
        "drop policy own on payment; create policy own on payment for insert with check (true)",
        "payment:fence=billing",
        "no policy lets",
    ),
];

/// The nearest setups that work.
const SERVED: &[(&str, &str)] = &[
    ("select", TABLE),
    ("select", VIEW),
    ("select", FUNCTION),
    (OWNED, TABLE),
    (OWNED, "settle:fence=billing"),
    ("alter view report owner to app", "report:key=id:fence=billing"),
    (
        "alter table payment owner to gateway; alter policy own on payment to clerk",
        FUNCTION,
    ),
    // The flag is only for an audit trigger.
    (
        "alter table payment owner to gateway, disable row level security",
        FUNCTION,
    ),
    (
        "alter table payment owner to gateway; alter policy own on payment using (id > 0)",
        FUNCTION,
    ),
    (IMMUTABLE, "note:fence-column=tenant"),
    (
        "create function old() returns text immutable return current_setting('app.tenant_id_old', true)",
        FUNCTION,
    ),
];

struct Database {
    backend: Backend,
    sql: Session,
}

impl Database {
    async fn start() -> Self {
        let backend = Backend::postgres().await;
        let mut sql = backend.session().await;
        let roles = "create role app; create role clerk; create role gateway login;
                     grant usage on schema fencegate to gateway;
                     grant all on all tables in schema fencegate to gateway";
        sql.must(roles).await;
        Self { backend, sql }
    }

    /// Returns the findings of a gateway that serves a table or a function, after a change of the schema.
    async fn findings(&mut self, change: &str, served: &str) -> Vec<(FindingEffect, String)> {
        self.sql.must(&format!("{SCHEMA}; {change}")).await;
        let url = self.backend.url.replace("postgres@", "gateway@");
        let (_, store) = fencegate_gateway::open(&url, None).await.unwrap();
        store.set_session_settings(SessionSettings {
            fence_setting: Some("app.tenant_id".parse().unwrap()),
            ..SessionSettings::default()
        });
        let findings = if served.starts_with("settle") {
            store
                .check_served(&[], &[Arc::new(served.parse().unwrap())])
                .await
        } else {
            store
                .check_served(&[Arc::new(served.parse().unwrap())], &[])
                .await
        };
        let findings = findings.unwrap().into_iter();
        findings
            .map(|finding| (finding.effect, finding.problem))
            .collect()
    }
}

#[tokio::test]
async fn policy_that_would_not_apply_is_refused_until_its_remedy() {
    let mut database = Database::start().await;
    for (change, served, reason) in REFUSED {
        let findings = database.findings(change, served).await;
        let [(FindingEffect::Unusable, problem)] = &findings[..] else {
            panic!("{change}: {findings:?}");
        };
        assert!(problem.contains(reason), "{change}: {problem}");
        if reason.ends_with("owns") {
            assert!(problem.contains(FORCE), "{problem}");
            assert_eq!(database.findings(&format!("{change}; {FORCE}"), served).await, []);
        }
    }
}

#[tokio::test]
async fn policy_that_applies_or_is_not_needed_is_served() {
    let mut database = Database::start().await;
    for (change, served) in SERVED {
        assert_eq!(database.findings(change, served).await, [], "{change}: {served}");
    }
}

#[tokio::test]
async fn policy_that_reads_another_setting_gets_a_warning() {
    let change = "alter policy own on payment using (tenant::text = current_setting('app.customer', true))";
    let findings = Database::start().await.findings(change, TABLE).await;
    let [(FindingEffect::FailingRequests, problem)] = &findings[..] else {
        panic!("{findings:?}");
    };
    assert!(problem.contains("shows no row of payment"), "{problem}");
}
