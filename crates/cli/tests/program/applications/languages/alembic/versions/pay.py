from alembic import op

revision = "pay"
down_revision = None


def upgrade():
    op.execute("select paid from invoice where id = 7")
    op.execute("update invoice set paid = true where id = 7")
