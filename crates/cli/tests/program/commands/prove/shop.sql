-- The tables of the applications in this folder's text files.
create table account (id int primary key, balance int, version int, data jsonb, updated_at timestamptz);
insert into account values (1, 100, 0, '{"visits": 0}'), (2, 0, 0, '{}');

create table invoice (id int primary key, paid bool default false);
insert into invoice select generate_series(1, 50);

create table payment (id serial, invoice int) partition by list (invoice);
create table payment_default partition of payment default;

create table wallet (id int primary key, balance int) partition by range (id);
create table wallet_default partition of wallet default;
insert into wallet values (1, 100);

create table stock (id int primary key, bin1 int, bin2 int);
insert into stock values (1, 0, 0);

create table log (id uuid primary key, at timestamptz, message text);

create view paid_twice as select invoice from payment group by 1 having count(*) > 1;

-- Tells the runs apart, and counts them.
create sequence run;
