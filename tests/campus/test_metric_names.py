"""``/metrics`` follows Prometheus naming."""

import re
from collections import Counter

from prometheus_client.parser import text_string_to_metric_families

from campus.running import campus


async def test_every_time_is_available_in_seconds(api, monkeypatch):
    monkeypatch.setattr(type(campus(api).reservations.worker), "counts", Counter(late_ms=1500))
    text = (await api.get("/metrics")).text
    families = {family.name: family for family in text_string_to_metric_families(text)}
    assert families["fencepost_jobs_claim_delay_seconds"].samples[0].value == 1.5
    for name, family in families.items():
        assert not re.search(r"_(ms|us|sec|count|sum|bucket|total)$|[^a-z0-9_]", name)
        assert "_seconds" in name or "seconds" not in family.documentation
