import os

from sqlalchemy import Boolean, Column, Integer, create_engine
from sqlalchemy.orm import Session, declarative_base


class Invoice(declarative_base()):
    __tablename__ = "invoice"
    id = Column(Integer, primary_key=True)
    paid = Column(Boolean)


with Session(create_engine(os.environ["DATABASE_URL"])) as session:
    session.get(Invoice, 7).paid = True
    session.commit()
