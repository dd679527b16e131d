-- The billing job of docs/operations/production.md. The application's role runs this file, after
-- `fencegate migrate`.

-- These stand for the tables that your web application already has. fencegate needs no new column in them.
create table subscription (
    id            bigint generated always as identity primary key,
    tenant_id     bigint not null,
    plan          text not null,
    price         numeric(12, 2) not null,
    billed_period date
);
create index on subscription (tenant_id, id);

create table invoice (
    id        bigint generated always as identity primary key,
    tenant_id bigint not null,
    period    date not null,
    memo      text
);

create table invoice_line (
    id         bigint generated always as identity primary key,
    invoice_id bigint not null references invoice on delete cascade,
    plan       text not null,
    price      numeric(12, 2) not null
);

-- The web application writes subscriptions without a lock, so they are not protected. The gateways still
-- check each worker's token, and this grant limits the workers to one column.
grant select, update (billed_period) on subscription to fencegate_gateway;

-- Only the holder of tenant:7 may add an invoice for tenant 7. The web application may still edit its memo.
select fencegate.protect('invoice', fence_column => 'tenant_id', fence_prefix => 'tenant:',
                         operations => 'insert');

-- A line has no tenant_id, so workers write lines only through this function. The gateway takes `tenant` from
-- the caller's fence. The function must write only the rows of that tenant.
create function create_invoice(tenant bigint, period date, lines jsonb) returns bigint
    language plpgsql
as $$
declare
    new_id bigint;
begin
    insert into invoice (tenant_id, period) values (tenant, period) returning id into new_id;
    insert into invoice_line (invoice_id, plan, price)
    select new_id, line.plan, line.price from jsonb_to_recordset(lines) as line (plan text, price numeric);
    return new_id;
end;
$$;

-- The function runs with the gateways' privileges. A `serial` column would also need `usage` on its sequence.
grant select (id), insert on invoice to fencegate_gateway;
grant insert on invoice_line to fencegate_gateway;
