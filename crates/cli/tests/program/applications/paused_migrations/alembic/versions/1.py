import os
import pathlib
import time

from alembic import op

revision, down_revision = "1", None


def upgrade():
    op.execute("create table first (id int)")
    pathlib.Path("begun").touch()
    while not pathlib.Path(os.environ["CONTINUE"]).exists():
        time.sleep(0.05)
    op.execute("create table second (id int)")
