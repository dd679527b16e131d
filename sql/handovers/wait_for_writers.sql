-- Keeps new transactions from writing under a token until this one ends. Raises an error if one still writes after half a second.
create or replace function fencegate.wait_for_writers(fence text, token text) returns void
    language plpgsql volatile set lock_timeout = '500ms'
as $$
begin
    perform fencegate.lock_token(fencegate.token_hash(token));
exception when lock_not_available then
    perform fencegate.refuse_release(fence);
end;
$$;
