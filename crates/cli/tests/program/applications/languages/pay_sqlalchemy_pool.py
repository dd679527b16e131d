import os

from sqlalchemy import create_engine, text
from sqlalchemy.exc import DBAPIError

engine = create_engine(os.environ["DATABASE_URL"])


def pay():
    with engine.begin() as connection:
        connection.execute(text("update invoice set paid = true where id = 7"))


# The connection goes back to the pool in between.
with engine.connect() as connection:
    connection.execute(text("select paid from invoice where id = 7"))
try:
    pay()
except DBAPIError:
    # Try again with new connections.
    engine.dispose()
    pay()
