-- Undoes one registration of this session, which has just released the token's lock with this key.
--
-- A client may leave in a transaction that a script of the application has left open. That may be rolled back,
-- so a row is void as soon as its `xmax` shows a delete or a row lock. If that transaction is in the fence, the row
-- is only locked, or a release would count the delete as its write. A read-only transaction can do neither, and
-- takes fencegate.exit_lock.
create or replace function fencegate.unregister_session(key bigint) returns void
    language plpgsql volatile set enable_seqscan = off set jit = off
as $$
declare
    registration tid := (
        select s.ctid from fencegate.fenced_session s
         where s.key = unregister_session.key and s.pid = pg_backend_pid() and s.xmax = 0
         order by s.backend_start desc limit 1);
begin
    if registration is null then
        return;
    elsif current_setting('transaction_read_only') = 'on' then
        perform pg_advisory_lock_shared(fencegate.exit_lock())
          where not fencegate.holds_lock(pg_backend_pid(), fencegate.exit_lock());
    elsif fencegate.holds_lock(pg_backend_pid(), key) then
        perform from fencegate.fenced_session s where s.ctid = registration for update;
    else
        delete from fencegate.fenced_session s where s.ctid = registration;
    end if;
end;
$$;
