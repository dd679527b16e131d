-- The documented signatures of protect, which a grant or to_regprocedure may name.
--
-- Postgres must find one best function for every call. So these two have no defaults, and the function with
-- defaults differs from them in the type of fence_column.
create or replace function fencegate.protect(
    target regclass, fence text, fence_column name, mode text, operations text
) returns void
    language sql volatile set search_path = pg_catalog, pg_temp
as $$ select fencegate.protect(target, fence, fence_column::text, mode, operations) $$;

create or replace function fencegate.protect(
    target regclass, fence text, fence_column name, mode text, operations text, fence_prefix text
) returns void
    language sql volatile set search_path = pg_catalog, pg_temp
as $$ select fencegate.protect(target, fence, fence_column::text, mode, operations, fence_prefix) $$;
