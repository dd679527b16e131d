//! Fence columns with a prefix. `generated_writes` covers partitions and child tables.

use testkit::{Backend, Session};

const PROTECT: &str = "select fencegate.protect('t', fence_column => 'tenant', fence_prefix => 'tenant:')";

/// Runs a statement with the current token of a fence.
async fn write_under(session: &mut Session, fence: &str, statement: &str) -> Result<usize, String> {
    let token = session.take(fence).await;
    session
        .run(&format!(
            "set local fencegate.token = '{}'; {statement}",
            token.expose()
        ))
        .await
}

#[tokio::test]
async fn only_the_prefixed_fence_writes_a_row() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    // A child that is newer than the protection has no row triggers.
    let create = format!(
        "create table t (id int, tenant bigint, n int default 0); insert into t values (1, 7), (2, 8);
         {PROTECT}; create table child () inherits (t); insert into child values (3, 7), (4, 7)"
    );
    session.must(&create).await;
    for rows in ["id = 1", "id = 3", "id > 2"] {
        let update = format!("update t set n = n + 1 where {rows}");
        for fence in ["7", "account:7", "tenant:07", "tenant:", "tenant:8"] {
            let written = write_under(&mut session, fence, &update).await;
            assert_eq!(written, Err("ZF001".into()), "{fence}: {update}");
        }
        write_under(&mut session, "tenant:7", &update).await.unwrap();
        for fence in ["tenant:7", "tenant:8"] {
            let moved = write_under(
                &mut session,
                fence,
                &format!("update t set tenant = 8 where {rows}"),
            )
            .await;
            assert_eq!(moved, Err("ZF001".into()), "{fence}: {rows}");
        }
    }
    let rows = session
        .text("select string_agg(t::text, ' ' order by id) from t")
        .await;
    assert_eq!(rows, "(1,7,1) (2,8,0) (3,7,2) (4,7,1)");
}

#[tokio::test]
async fn row_without_a_value_has_no_fence() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session
        .must("create table t (tenant text); insert into t values (null), ('')")
        .await;
    session.must(PROTECT).await;
    for rows in ["tenant is null", "tenant = ''"] {
        let deleted = write_under(&mut session, "tenant:", &format!("delete from t where {rows}")).await;
        assert_eq!(deleted, Err("ZF003".into()), "{rows}");
    }
    let claimed = write_under(&mut session, "tenant:a", "update t set tenant = 'a' returning 1").await;
    assert_eq!(claimed, Ok(2));
}

#[tokio::test]
async fn prefix_must_begin_the_name_of_a_fence() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session.must("create table t (tenant int)").await;
    for arguments in [
        "fence => 'f', fence_prefix => 'tenant:'",
        "fence_column => 'tenant', fence_prefix => 'tenant/'",
        "fence_column => 'tenant', fence_prefix => repeat('a', 200)",
    ] {
        let protected = session
            .run(&format!("select fencegate.protect('t', {arguments})"))
            .await;
        assert_eq!(protected, Err("22023".into()), "{arguments}");
    }
}

/// Gateways before 0.1.7 parse `fence` as a name, and refuse the table if that fails.
#[tokio::test]
async fn renewed_protection_keeps_its_prefix_and_stops_older_gateways() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session.must("create table t (tenant int)").await;
    session
        .must(r"select fencegate.protect('t', fence_column => 'tenant', fence_prefix => 'ö''%s\')")
        .await;
    session.must("alter table t enable trigger user").await;
    assert_eq!(session.must("select fencegate.broken_protections()").await, 1);
    session.must("call fencegate.renew_protections()").await;
    assert_eq!(session.must("select fencegate.broken_protections()").await, 0);
    assert_eq!(
        session
            .text("select fence from fencegate.present_protections()")
            .await,
        r"ö'%s\"
    );
    let stored = session.text("select fence from fencegate.protected_table").await;
    assert!(stored.parse::<fencegate::FenceName>().is_err(), "{stored}");
}
