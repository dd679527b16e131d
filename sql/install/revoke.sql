-- Rights. `grant usage on schema fencegate to app` is all that a program needs: it may then use what the
-- files grants.sql name. Everything else is for the role that migrates, and for gateways, which connect as
-- that role or as a member of it.
revoke execute on all routines in schema fencegate from public;
