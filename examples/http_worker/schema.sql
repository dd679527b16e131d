-- The tables of worker.rb. Nothing but the fence keeps two workers from paying an invoice twice.
create table example_http_invoice (
    id bigint primary key,
    amount numeric(12, 2) not null,
    paid boolean not null default false
);
create table example_http_payment (
    invoice bigint not null references example_http_invoice,
    amount numeric(12, 2) not null
);

create function example_pay(id bigint, amount numeric) returns void language sql as $$
    insert into example_http_payment values (example_pay.id, example_pay.amount);
    update example_http_invoice i set paid = true where i.id = example_pay.id;
$$;

insert into example_http_invoice select n * 7, n + 0.99 from generate_series(1, 60) n;
