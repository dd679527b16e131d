-- Logical replication copies rows, but no sequences. Without this, the next entry would repeat a key.
do $$
declare
    copied record;
begin
    for copied in
        select pg_get_serial_sequence(t.name, 'id') as sequence, t.newest
          from (values ('fencegate.rejection', (select max(r.id) from fencegate.rejection r)),
                       -- Its key begins with `job`. A plain max would read the whole table, under the locks.
                       ('fencegate.ended_lease',
                        greatest((select max(e.id) from fencegate.ended_lease e where e.job),
                                 (select max(e.id) from fencegate.ended_lease e where not e.job)))
               ) t (name, newest)
    loop
        execute format('select setval($1, $2) from %s where last_value - (not is_called)::int < $2',
                       copied.sequence)
          using copied.sequence, copied.newest;
    end loop;
end;
$$;
