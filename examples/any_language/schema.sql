-- The table of pay.sql and pay.rb.
create table example_sql_invoice (id int primary key, paid bool not null);
insert into example_sql_invoice values (7, false);
