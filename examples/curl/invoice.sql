-- An ordinary table. The gateway serves it with --table example_curl_invoice:fence=billing.
create table example_curl_invoice (id int primary key, paid_by text);
insert into example_curl_invoice values (7, null);
