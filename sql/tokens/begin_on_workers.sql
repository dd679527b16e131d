-- On Citus, makes this transaction's writes on the workers wait for its commit. Without a `begin`, as in a
-- pipeline, Citus lets a worker commit a write by itself. A slow worker would do that even after a takeover
-- has ended this session.
--
-- Citus has no setting for it, but it begins a distributed transaction for an intermediate result.
create or replace function fencegate.begin_on_workers() returns void
    language plpgsql volatile
as $$
begin
    if exists (select from pg_extension e where e.extname = 'citus') then
        perform create_intermediate_result('fencegate', 'select 1');
    end if;
end;
$$;
