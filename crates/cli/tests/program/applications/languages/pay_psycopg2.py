import os

import psycopg2

with psycopg2.connect(os.environ["DATABASE_URL"]) as connection, connection.cursor() as cursor:
    cursor.execute("select paid from invoice where id = 7")
    cursor.execute("update invoice set paid = true where id = 7")
