-- Reads a balance, and writes it back 10 higher. The variable `locking` can be `for update`.
select balance + 10 as new_balance from account where id = 1 :locking \gset
update account set balance = :new_balance where id = 1;
