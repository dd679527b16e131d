-- Runs work.sql under a lease that expires after a second. Only the fenced twin passes its token to Postgres.
call fencegate.wait('job', '1 min', '1 s') \gset
\if :fenced
    select fencegate.enter_session('job', :'token');
\endif
\i work.sql
