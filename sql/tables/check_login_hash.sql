-- Decides about a write under one of the fencegate.login_hashes, as fencegate.check_write does for a token.
create or replace function fencegate.check_login_hash(fence text, hash bytea, relation oid) returns void
    language plpgsql volatile
as $$
declare
    number text;
    -- As in fencegate.check_write.
    is_done boolean;
begin
    if fencegate.admits(fence, hash) or fencegate.is_lifted(relation)
       or fencegate.wait_for_renewal(fence, hash) and fencegate.admits(fence, hash) then
        return;
    end if;
    select t.number into number from fencegate.current_token t
     where t.holder = hash and t.name = fence collate "POSIX";
    is_done := fencegate.refuse(case when found then 'not-renewed' else 'unknown' end, fence,
                                coalesce(number, ''), null, relation::regclass::text) is null;
end;
$$;
