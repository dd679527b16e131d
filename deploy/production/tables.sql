-- A table of docs/operations/production.md that only workers write. billing.sql has tables with other
-- writers, too. The application's role runs this file, after `fencegate migrate`.
create table payment (
    tenant    text not null,
    reference text not null,
    amount    numeric(12, 2) not null,
    primary key (tenant, reference)
);

-- Each tenant has a fence of its own. Postgres refuses any write without that fence's current token.
select fencegate.protect('payment', fence_column => 'tenant');

-- The gateways always need `select`. Omit the writes that your workers must not make.
-- A `serial` column also needs `usage` on its sequence.
grant select, insert, update, delete on payment to fencegate_gateway;
