import os
from urllib.parse import urlsplit

import django
from django.conf import settings
from django.db import models, transaction

url = urlsplit(os.environ["DATABASE_URL"])
database = {"HOST": url.hostname, "PORT": url.port, "USER": url.username, "NAME": url.path[1:]}
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}})
django.setup()


class Invoice(models.Model):
    id = models.IntegerField(primary_key=True)
    paid = models.BooleanField()

    class Meta:
        app_label = "billing"
        db_table = "invoice"


with transaction.atomic():
    invoice = Invoice.objects.get(id=7)
    invoice.paid = True
    invoice.save()
