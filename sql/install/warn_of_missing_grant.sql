-- Tells the role that migrates which right it lacks to end stalled writers.
do $$
begin
    if fencegate.missing_grant() is not null then
        raise warning '% may not disconnect a stalled job of another role, so the next holder has to wait',
            (select n.nspowner::regrole from pg_namespace n where n.nspname = 'fencegate')
            using hint = 'If jobs use several roles, have an administrator run: ' || fencegate.missing_grant();
    end if;
end;
$$;
