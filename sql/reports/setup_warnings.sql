-- Returns what is left for an administrator to do after a migration. Each warning includes its remedy,
-- because some drivers drop the hint of a message.
create or replace function fencegate.setup_warnings() returns setof text
    language sql stable set search_path = pg_catalog, pg_temp
begin atomic
    select warning from fencegate.takeover_warning() warning where warning is not null
    union all
    select format('the publication %I includes fencegate''s tables. A subscriber that lacks them, or has an '
                  'older version, stops, and WAL piles up on this server. Run `fencegate migrate` on each '
                  'such subscriber, and publish only your own tables', p.pubname)
      from pg_publication p where p.puballtables
    union all
    -- fencegate.renew_protections warns of these.
    select l.warning from fencegate.lost_protections() l
     where l.protected_table not in (select o.relation::text from fencegate.outdated_protections() o);
end;
