-- fencegate.protect gets an argument for a prefix. The migration retire_lease_functions says why it is renamed.
do $$
begin
    if to_regprocedure('fencegate.protect(regclass, text, name, text, text)') is not null then
        alter function fencegate.protect(regclass, text, name, text, text) rename to protect_v1;
    end if;
end;
$$;
