create table ledger (amount int);
grant insert on ledger to public;
select fencegate.protect('ledger', 'ledger');
