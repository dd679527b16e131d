-- Set by fencegate.share, to the number of a slot's token. The mark ends with that token.
alter table fencegate.current_token add column if not exists sits_out_under bigint;

-- fencegate.share gets an argument. The migration retire_lease_functions says why it is renamed.
do $$
begin
    if to_regprocedure('fencegate.share(text, int, int, text[])') is not null then
        -- It exists if `pg_restore --clean` has brought back a backup from before this migration.
        drop function if exists fencegate.share_v1;
        alter function fencegate.share(text, int, int, text[]) rename to share_v1;
    end if;
end;
$$;
