-- PL/pgSQL reads a function's strings in each session that calls it. With standard_conforming_strings = off,
-- their backslashes would begin escapes.
do $$
declare
    routine text;
begin
    for routine in
        select o.identity from fencegate.schema_objects() o
          join pg_proc p on p.oid = case when o.kind = 'function' then o.identity::regprocedure end
          join pg_language l on l.oid = p.prolang
         where o.is_own and l.lanname = 'plpgsql' and strpos(p.prosrc, chr(92)) > 0
    loop
        execute format('alter function %s set standard_conforming_strings = on', routine);
    end loop;
end;
$$;
