-- Raises an error if the session's role may use the schema only as a member of pg_read_all_data. Postgres
-- gives such a role `usage` on every schema, which is all that an application needs to acquire a fence.
--
-- A token is no proof, because such a role can compute that of an external lock. So every function that
-- begins, renews or ends a lease or a run with the owner's privileges calls this: any role may call those
-- functions directly. In them, `current_user` is the owner, so this checks the role of `set role`, or else
-- the login.
create or replace function fencegate.require_lease_privilege() returns void
    language plpgsql stable
as $$
declare
    -- Without `set role`, the setting is 'none', which no role can be named.
    caller regrole := coalesce(to_regrole(quote_ident(current_setting('role'))),
                               to_regrole(quote_ident(session_user)));
begin
    if not pg_has_role(caller, 'pg_read_all_data', 'usage')
       or pg_has_role(caller, 'pg_write_all_data', 'usage') then
        return;
    end if;
    perform from pg_namespace n, aclexplode(coalesce(n.nspacl, acldefault('n', n.nspowner))) a
      where n.nspname = 'fencegate' and a.privilege_type = 'USAGE'
        and case when a.grantee = 0 then true else pg_has_role(caller, a.grantee, 'usage') end;
    if not found then
        raise exception 'permission denied: the role % has only pg_read_all_data, so it may not acquire, '
                        'renew or end a lease. To allow that: grant usage on schema fencegate to %',
            caller, caller
            using errcode = 'insufficient_privilege';
    end if;
end;
$$;
