"""Create the table of schedules."""

from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True

    operations = (
        migrations.CreateModel(
            name="Schedule",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("name", models.CharField(max_length=200, unique=True)),
                ("task", models.CharField(max_length=255)),
                ("args", models.JSONField(blank=True, default=list)),
                ("kwargs", models.JSONField(blank=True, default=dict)),
                ("cron", models.CharField(blank=True, max_length=1000)),
                ("every", models.DurationField(blank=True, null=True)),
                ("timezone", models.CharField(blank=True, max_length=64, verbose_name="time zone")),
                ("enabled", models.BooleanField(default=True)),
                ("next_run", models.DateTimeField(editable=False, null=True)),
                ("last_run", models.DateTimeField(editable=False, null=True)),
                ("last_result_id", models.CharField(default="", editable=False, max_length=64)),
                ("error", models.TextField(default="", editable=False)),
                ("planned_for", models.CharField(default="", editable=False, max_length=32)),
                ("next_run_fold", models.BooleanField(default=False, editable=False)),
            ],
        ),
    )
