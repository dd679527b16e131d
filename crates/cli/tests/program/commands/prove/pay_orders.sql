-- Pays each unpaid order once, unless two copies run at the same time.
begin;
select coalesce(max(id), 0) as id from purchase where not paid \gset
update account set balance = balance - 10 where id = 1;
update purchase set paid = true where id = :id;
commit;
