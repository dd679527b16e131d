-- Prepares the database of docker-compose.yml. It runs at each start, so it also reaches existing volumes.

-- The default search path begins with the schema that has the role's name. So `create table invoice` would put
-- your table into fencegate's own schema. That schema stays in the path for tables that are already there.
alter role fencegate set search_path = public, fencegate;

create table if not exists public.demo_invoice (
    id bigint generated always as identity primary key,
    amount numeric(12, 2) not null,
    paid_by text
);
