"""Assertions on explorer reports, and script mutation for negative controls."""

import dataclasses
import functools
import inspect

import pytest

from fencepost._core.script import Script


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


def with_mutants(verb, *changes):
    """Run a test on the intact script, and as a control with each change, where an assert must fail.

    A change is a text to remove from the script ``verb``, or a pair of the old and the new text.
    """
    changes = [(change, "") if isinstance(change, str) else change for change in changes]

    def decorate(test):
        @functools.wraps(test)
        def run(*, mutant, **arguments):
            if mutant is None:
                test(**arguments)
                return
            call = Script.__call__

            def call_mutant(script, *args, **options):
                is_target = script.contract.verb == verb
                return call(
                    mutate_script(script, *mutant) if is_target else script, *args, **options
                )

            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(Script, "__call__", call_mutant)
                with pytest.raises(AssertionError) as failure:
                    test(**arguments)
            assert failure.traceback[-1].name != "mutate_script", failure.value

        names = [*inspect.signature(test).parameters, "mutant"]
        run.__signature__ = inspect.Signature(
            [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY) for name in names]
        )
        ids = ["intact", *(f"control{number}" for number in range(1, len(changes) + 1))]
        return pytest.mark.parametrize("mutant", [None, *changes], ids=ids)(run)

    return decorate
