-- Tells the role that migrates which right it lacks to end stalled writers.
do $$
begin
    if fencegate.missing_grant() is not null then
        raise warning 'a job that stalls in a transaction keeps jobs of other roles waiting, because % may not end its session',
            (select n.nspowner::regrole from pg_namespace n where n.nspname = 'fencegate') using hint = fencegate.missing_grant();
    end if;
end;
$$;
