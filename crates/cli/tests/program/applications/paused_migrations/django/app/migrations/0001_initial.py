import os
import pathlib
import time

from django.db import migrations


def wait(apps, schema_editor):
    pathlib.Path("begun").touch()
    while not pathlib.Path(os.environ["CONTINUE"]).exists():
        time.sleep(0.05)


class Migration(migrations.Migration):
    operations = [
        migrations.RunSQL("create table first (id int)"),
        migrations.RunPython(wait),
        migrations.RunSQL("create table second (id int)"),
    ]
