-- This signature of fencegate.protect loses its defaults, which `create or replace` cannot remove. The
-- migration retire_lease_functions says why it is renamed.
do $$
begin
    if to_regprocedure('fencegate.protect(regclass, text, name, text, text, text)') is not null then
        alter function fencegate.protect(regclass, text, name, text, text, text) rename to protect_v2;
    end if;
end;
$$;
