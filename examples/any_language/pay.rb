# Pays all invoices under a lock in the database. It needs the gem pg, and the table of schema.sql.
require "pg"

db = PG.connect(ENV.fetch("DATABASE_URL"))
token = db.exec("select fencegate.acquire('billing', ttl => '30 s')").getvalue(0, 0)
abort "another process pays the invoices" unless token
begin
  db.exec("select id from example_sql_invoice where not paid").each do |invoice|
    db.transaction do
      # It raises an error if a newer holder has the lock. Until the commit, no newer holder can get it.
      db.exec_params("select fencegate.enter('billing', $1)", [token])
      db.exec_params("update example_sql_invoice set paid = true where id = $1", [invoice["id"]])
    end
    # Between transactions, because a renewal counts once it is committed.
    db.exec_params("select fencegate.renew('billing', $1)", [token])
  end
ensure
  db.exec_params("select fencegate.release('billing', $1)", [token])
end
