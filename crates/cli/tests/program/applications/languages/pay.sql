-- For psql and pgbench.
select paid from invoice where id = 7;
update invoice set paid = true where id = 7;
