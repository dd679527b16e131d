import os

import psycopg

with psycopg.connect(os.environ["DATABASE_URL"]) as connection:
    connection.execute("select paid from invoice where id = 7")
    connection.execute("update invoice set paid = true where id = 7")
