require "pg"

connection = PG.connect(ENV["DATABASE_URL"])
connection.exec("select paid from invoice where id = 7")
connection.exec("update invoice set paid = true where id = 7")
