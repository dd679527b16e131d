-- Returns whether only its holder can tell if the scheduled run under this token has succeeded. That is false
-- once the run has a stored success or failure, and for a run that is `exactly_once`.
create or replace function fencegate.needs_outcome(fence text, token text) returns boolean
    language plpgsql volatile security definer set search_path = pg_catalog, pg_temp
as $$
begin
    return not fencegate.has_succeeded(fence, token)
       and fencegate.known_failure(fence, fencegate.token_hash(token)) is null;
end;
$$;
