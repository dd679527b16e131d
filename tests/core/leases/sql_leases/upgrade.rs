//! An upgrade from a release whose functions had fewer arguments.

use fencegate::internal::database::schema::SCRIPT;

use super::backend;

/// A function with the signature of the last release, and the migration that replaces it still to come.
const RELEASED: &str = "
    delete from fencegate.migration where description = 'retire lease functions';
    drop function fencegate.acquire_many, fencegate.revision;
    create function fencegate.acquire_many(
        fences text[], ttl interval default '30 s', label text default null,
        nonce uuid default gen_random_uuid(), waits boolean default true, over bigint default null,
        out tokens text[], out pause interval
    ) language plpgsql as $$
    begin
        tokens := (fencegate.acquire_many_as_owner(fences, ttl, label, nonce, waits, over)).tokens;
    end $$";

#[tokio::test]
async fn view_that_depends_on_an_old_signature_goes_on_working() {
    let (_backend, mut session) = backend().await;
    session.must(RELEASED).await;
    session
        .must(
            "create view lease as select tokens from fencegate.acquire_many('{f}');
             create role app; grant usage on schema fencegate to app; grant select on lease to app",
        )
        .await;
    session.must(SCRIPT).await;
    session.must("set role app").await;
    session.text("select tokens from lease").await;
    session
        .text("select tokens from fencegate.acquire_many('{g}')")
        .await;
}

#[tokio::test]
async fn call_that_waits_for_the_upgrade_succeeds() {
    let (backend, mut admin) = backend().await;
    let (mut client, mut observer) = (backend.session().await, backend.session().await);
    admin.must(RELEASED).await;
    admin.must("begin").await;
    admin.must(SCRIPT).await;
    admin.must("lock table fencegate.current_token").await;
    let pid = client.pid;
    let (acquired, ()) = tokio::join!(client.run("select from fencegate.acquire_many('{f}')"), async {
        observer.until_blocked(pid).await;
        admin.must("commit").await;
    });
    assert_eq!(acquired, Ok(1));
}
