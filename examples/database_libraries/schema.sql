-- The table of this example. sqlx's `query!` needs it at compile time, too.
create table example_payable (id int primary key, paid bool not null default false);
insert into example_payable values (7);
