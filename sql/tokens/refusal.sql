-- Says why the token with this SHA-256 may not write under a fence, and the number of the current token, or of the last one. The reason is null
-- if the token may write.
--   stale        another token is current, or none: the lease was released, or it expired and another client acquired the fence
--   not-renewed  the token is current, but the database server was restarted and the lease has not been renewed since
--
-- On a standby it raises 25006. No token can write there, and the standby may not have seen the latest grant.
create or replace function fencegate.refusal(fence text, hash bytea, out reason text, out current bigint)
    language plpgsql stable security definer set search_path = pg_catalog, pg_temp
as $$
begin
    if pg_is_in_recovery() then
        raise exception 'fence "%": this server is a standby, so it cannot check a token', fence
            using errcode = 'read_only_sql_transaction',
                  hint = 'Connect to the primary, or read without entering the fence.';
    end if;
    select t.number, case when t.holder is distinct from hash then 'stale' when t.server_run <> fencegate.server_run() then 'not-renewed' end
      into current, reason from fencegate.current_token t where t.name = fence collate "C";
    if not found then
        reason := 'stale';
    end if;
end;
$$;
