//! Plans that a session has cached while the tables were small do not read all rows later, nor dead ones.

use super::backend;

/// Calls each function of leases and records, often enough for its plans to be cached.
const WORK: &str = "do $$
    declare
        token text;
        holder bytea;
        nonce uuid := gen_random_uuid();
    begin
        for round in 1..8 loop
            perform fencegate.release('f', fencegate.acquire('f'));
            token := (fencegate.acquire_many('{f}')).tokens[1];
            perform fencegate.renew('f', token), fencegate.renew_many('{f}', array[token]);
            holder := fencegate.token_hash(token);
            perform fencegate.write_record('f', 1, holder, 'a', '', '');
            -- A put, a put if absent, a delete, and a put under a stale token.
            perform fencegate.write_records(
                '{f,g}', '{1,1}', array[holder, sha256('')], '{1,1,1,2}', '{a,b,b2,c}', '{t,t,f,t}',
                '{v,v,v,v}', '{t,t,t,t}', '{0,1,0,0}', '{0,0,0,0}', '{0,0,0,0}', true);
            perform fencegate.acquire_many('{f}', nonce => nonce);
            perform fencegate.release('f', token, exit_code => 1), fencegate.release('f', token);
            perform fencegate.acquire_many('{f}', nonce => nonce);
            perform fencegate.fence_state('f'), fencegate.take('f'), fencegate.force_release('f');
            token := fencegate.take('f');
            perform fencegate.replace_tokens('{f}', array[token], null, null, null, null, null, null);
            perform fencegate.release(s.fence, s.token) from fencegate.acquire_slot('s', 3) s;
        end loop;
    end $$";

#[tokio::test]
async fn no_function_reads_a_whole_table() {
    let (_backend, mut session) = backend().await;
    // One transaction, so that no statistics are flushed, and no autovacuum discards the plans.
    session.must("begin").await;
    session.must(WORK).await;
    session.must("analyze").await;
    session.must(WORK).await;
    session
        .must(
            "insert into fencegate.current_token (name) select n from generate_series(1, 20000) n;
             insert into fencegate.waiter (fence, nonce, expires_at)
             select n, gen_random_uuid(), now() from generate_series(1, 20000) n;
             insert into fencegate.record (fence, key, value, content_type, version, token)
             select n, n, '', '', 1, 1 from generate_series(1, 20000) n;
             insert into fencegate.ended_lease (fence, number, granted_at, ended_at, outcome, job)
             select n, 1, now(), now(), 'released', false from generate_series(1, 20000) n",
        )
        .await;
    session.must(WORK).await;
    let scanned = "select string_agg(oid::regclass::text, ' ') from pg_class
                    where relnamespace = 'fencegate'::regnamespace
                      and 20000 <= case relkind when 'i' then pg_stat_get_xact_tuples_fetched(oid)
                                                else pg_stat_get_xact_tuples_returned(oid) end";
    assert_eq!(session.value(scanned).await, None, "all rows were read");
}

#[tokio::test]
async fn queue_does_not_read_former_waiters_again() {
    let (_backend, mut session) = backend().await;
    session
        .must("alter table fencegate.waiter set (autovacuum_enabled = off)")
        .await;
    // Notes how many entries of the queue's index a late turn reads. The fewest count, because the snapshot
    // of another session can keep dead rows alive for a moment.
    let turns = "do $$
        declare
            queue regclass := 'fencegate.waiter_pkey';
            token text := fencegate.acquire('f', '1 h');
            nonce uuid;
            before bigint;
            fewest bigint;
        begin
            for turn in 1..200 loop
                commit;
                before := pg_stat_get_xact_tuples_returned(queue);
                nonce := gen_random_uuid();
                perform fencegate.acquire_many('{f}', nonce => nonce), fencegate.release('f', token);
                token := (fencegate.acquire_many('{f}', '1 h', nonce => nonce)).tokens[1];
                if turn > 100 then
                    fewest := least(fewest, pg_stat_get_xact_tuples_returned(queue) - before);
                end if;
            end loop;
            perform set_config('test.read', fewest::text, false);
        end $$";
    session.must(turns).await;
    let read: u32 = session.text("show test.read").await.parse().unwrap();
    assert!((1..100).contains(&read), "former waiters were read: {read}");
}
