-- Lets this transaction write to a protected table without a token, and also to its partitions and the tables
-- that inherit from it. For their owner. It takes no lock on them, and other transactions are still checked.
-- If a write cascades to another protected table, lift that one, too. The call's row in
-- fencegate.lifted_protection stays until the owner of the schema deletes it.
--
--   begin; select fencegate.lift_protection('invoice', 'undo a double payment'); update invoice ...; commit;
create or replace function fencegate.lift_protection(target regclass, reason text default null) returns void
    language plpgsql volatile set search_path = pg_catalog, pg_temp
as $$
begin
    if not exists (select from pg_class c where c.oid = target and c.relkind in ('r', 'p', 'f')) then
        raise exception 'cannot lift the protection of %: it is not a table', coalesce(target::text, 'null')
            using errcode = 'wrong_object_type', hint = 'For a view, name the tables under it.';
    end if;
    with recursive tree (id) as (
        select target::oid union select i.inhrelid from pg_inherits i join tree on i.inhparent = tree.id)
    insert into fencegate.lift_request (relation, table_name, reason)
    select tree.id, (pg_identify_object('pg_class'::regclass, tree.id, 0)).identity,
           fencegate.shorten(reason, 1000)
      from tree
    on conflict do nothing;
exception when with_check_option_violation then
    raise exception 'cannot lift the protection of %: the role % must own the table and all its partitions',
        target, current_user
        using errcode = 'insufficient_privilege', hint = 'Connect as the owner, or acquire the fence.';
end;
$$;
