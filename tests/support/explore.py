"""Assertions on explorer reports, and script mutation for negative controls."""

import dataclasses


def clean(report):
    """Assert that the explorer tried every interleaving and found no violation."""
    report.check()
    assert not report.bounded_by, report
    return report


def found(report, *phrases):
    """Assert that the explorer found a violation whose message contains one of ``phrases``."""
    assert report.finding is not None, "the explorer found no violation"
    message = report.finding.message
    assert not phrases or any(phrase in message for phrase in phrases), message


def mutate_script(script, old, new="", times=1):
    """Return ``script`` with ``old`` replaced. The text must occur exactly ``times`` times."""
    count = script.plain.count(old)
    assert count == times, f"{script.contract.verb}.lua contains {old!r} {count} times"
    return script.with_text(script.plain.replace(old, new))


def mutate(scripts, name, old, new="", times=1):
    """Return a copy of a feature's scripts in which the script ``name`` is mutated."""
    mutant = mutate_script(getattr(scripts, name), old, new, times)
    return dataclasses.replace(scripts, **{name: mutant})
