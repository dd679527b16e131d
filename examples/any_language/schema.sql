-- The table of pay.sql and pay.rb.
create table example_sql_invoice (id int primary key, paid bool not null);
insert into example_sql_invoice values (7, false);

-- From now on, the table also refuses a write that has no token.
select fencegate.protect('example_sql_invoice', fence => 'billing');
