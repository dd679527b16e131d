-- Refuses a change of a table or index in a protected schema, unless this session has the current token. It writes nothing and locks nothing: the
-- command that follows has to be the first action of its transaction.
create or replace function fencegate.check_concurrently_changed(relation regclass) returns void
    language plpgsql stable security definer set search_path = pg_catalog, pg_temp
as $$
declare
    tokens text := coalesce(current_setting('fencegate.token', true), '');
    fence text;
    refusal record;
    -- As in fencegate.check_write.
    is_done boolean;
begin
    select p.fence into fence
      from pg_class c join pg_namespace n on n.oid = c.relnamespace join fencegate.protected_schema p on p.name = n.nspname
     where c.oid = relation;
    if fence is null then
        return;
    end if;
    select r.reason, r.current, token into refusal
      from unnest(string_to_array(tokens, ' ')) token, fencegate.refusal(fence, fencegate.token_hash(token)) r
     where fencegate.is_token(token) order by r.reason is not null, r.reason limit 1;
    if refusal is null then
        is_done := fencegate.refuse('missing', fence, null, null, relation::text) is null;
    elsif refusal.reason is not null then
        is_done := fencegate.refuse(refusal.reason, fence, refusal.token, refusal.current, relation::text) is null;
    end if;
end;
$$;
