-- Tells `fencegate run` which checks its command needs. It is called before the command, and again after it.
--
-- A table in optional mode accepts writes without a token, so it cannot tell if a driver or a pooler has
-- dropped one. If the database has such tables, the fence is therefore listed in
-- fencegate.jobs_without_token, until a write has carried its token. `has_arrived` is null if there are no
-- such tables, or if the token is not current in this database.
create or replace function fencegate.watch_job(
    fence text, token text,
    out has_protections boolean, out has_optional_tables boolean, out has_arrived boolean
)
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
as $$
declare
    number bigint;
    row_count bigint;
begin
    has_optional_tables := fencegate.has_optional_tables();
    has_protections := has_optional_tables or exists (select from fencegate.protected_table)
        or exists (select from fencegate.protected_schema);
    if not has_optional_tables then
        return;
    end if;
    select t.number into number from fencegate.current_token t
     where t.holder = fencegate.token_hash(token) and t.name = fence collate "POSIX";
    if not found then
        return;
    end if;
    has_arrived := fencegate.has_arrived(fence);
    select count(*) into row_count from fencegate.token_arrival a where a.fence = watch_job.fence collate "C";
    if not has_arrived or row_count > 1 then
        -- One statement, so that an arrival that commits meanwhile is not lost.
        with deleted as (
            delete from fencegate.token_arrival a where a.fence = watch_job.fence collate "C"
            returning a.awaited)
        insert into fencegate.token_arrival (fence, awaited)
        select watch_job.fence,
               case when not exists (select from deleted d where d.awaited is null) then number end;
    end if;
end;
$$;
