-- Lists each table of fencegate.broken_protections once, with its remedy. That is the statement that protects
-- it again, and `warning` says both. `fence` is null if a column names the fence, and in optional mode.
create or replace function fencegate.lost_protections()
    returns table (protected_table text, fence text, problem text, remedy text, warning text)
    language sql stable security definer set search_path = pg_catalog, pg_temp set jit = off
begin atomic
    select r.protected_table, r.fence, r.problem, r.remedy,
           format('%s is not protected any more: %s. If a migration has caused that, see docs/guide/migrations.md, '
                  'or the next one may do the same. If it is intended, call fencegate.unprotect(%L). '
                  'Otherwise run as the table''s owner: %s',
                  r.protected_table, r.problem, r.protected_table, r.remedy)
      from fencegate.protection_remedies() r;
end;
