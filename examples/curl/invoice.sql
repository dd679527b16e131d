-- An ordinary table. The gateway serves it with --table invoice:fence=billing.
create table invoice (id int primary key, paid_by text);
insert into invoice values (7, null);
