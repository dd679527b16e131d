-- Raises the error of a release that may not disconnect the open transactions under its token.
create or replace function fencegate.refuse_release(fence text) returns void
    language plpgsql volatile
as $$
begin
    raise exception 'fence "%": a transaction that this token guards is still open', fence
        using errcode = 'object_in_use', hint = 'Commit it or roll it back, then release the fence.';
end;
$$;
