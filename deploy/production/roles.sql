-- The roles of docs/operations/production.md. An administrator runs this file once, in the application's
-- database.
--
-- Privileges and objects belong to roles that cannot log in. Each login assumes one of these roles, so you
-- can replace a login without moving anything. `role session_user` is for administrators that are not
-- superusers, as on managed services.

-- Owns fencegate's schema, and runs `fencegate migrate`.
create role fencegate_owner role session_user;
create schema fencegate authorization fencegate_owner;
-- Lets a takeover disconnect a stalled writer of any role.
grant pg_signal_backend to fencegate_owner;
-- Lets it tell that writer's session from a later one with the same process id. That needs only
-- pg_read_all_stats, which some managed services let you grant only as a part of this role.
grant pg_monitor to fencegate_owner;

-- The gateways. They use fencegate's tables, and get their privileges on your tables in tables.sql.
create role fencegate_gateway role session_user;
grant fencegate_owner to fencegate_gateway;

-- Owns your tables, and protects them. If you have such a role, delete the next line, and use its name below.
create role app role session_user;
grant create on schema public to app;
grant usage on schema fencegate to app;

-- The logins. Give each of them a password.
create role fencegate_owner_login login in role fencegate_owner;
alter role fencegate_owner_login set role fencegate_owner;

create role fencegate_gateway_login login in role fencegate_gateway;
alter role fencegate_gateway_login set role fencegate_gateway;

create role app_login login in role app;
alter role app_login set role app;
