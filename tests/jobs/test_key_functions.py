"""A key function may name a parameter that the sender leaves to its default."""

import pytest

from fencepost.jobs import ConcurrencyLimit, RateLimit


def greet(user, language="en", *, urgent=False): ...


@pytest.mark.parametrize(
    ("key", "keywords", "expected"),
    [
        (lambda user, language: f"{user}-{language}", {}, "1-en"),
        (lambda user, language: f"{user}-{language}", {"language": "de"}, "1-de"),
        (lambda first, second, /: f"{first}-{second}", {}, "1-en"),
        (lambda user, urgent: f"{user}-{urgent}", {}, "1-False"),
        (lambda user, language, urgent: f"{language}-{urgent}", {"urgent": True}, "en-True"),
        (lambda user, language="own", *, urgent: f"{language}-{urgent}", {}, "own-False"),
        (lambda user, second, **_: second, {"language": "de"}, "de"),
        # Stored jobs have the keys below, which no default may change.
        (lambda user: user, {}, "1"),
        (lambda user, language="own": language, {}, "own"),
        (lambda *args, **kwargs: f"{len(args)}-{len(kwargs)}", {}, "1-0"),
    ],
)
def test_key_gets_only_the_defaults_that_it_requires(client, key, keywords, expected):
    task = client.jobs("q").job(key=key)(greet)
    holder = client.jobs("q").task("greet", key=lambda: expected).send()
    assert task.send(1, **keywords).id == holder.id


def test_error_inside_a_key_function_is_raised_without_a_second_call(client):
    calls = []
    task = client.jobs("q").job(key=lambda user: calls.append(user) + 1)(greet)
    with pytest.raises(TypeError, match="unsupported operand"):
        task.send(1)
    assert calls == [1]


def test_key_that_names_an_unknown_parameter_fails(client):
    task = client.jobs("q").job(key=lambda user, *, tenant: tenant)(greet)
    with pytest.raises(TypeError, match="tenant"):
        task.send(1)


async def test_default_and_explicit_value_share_a_limit(aclient):
    def key(user, language):
        return language

    queue = aclient.jobs("q")
    task = queue.job(
        concurrency=ConcurrencyLimit(1, key=key), rate_limit=RateLimit(1, per=3600, key=key)
    )(greet)
    await task.send(1)
    await task.send(2, "en")
    await task.send(3, "de")
    await aclient.jobs("q").task("greet").send(4)  # The worker computes this job's keys.
    worker = queue.worker()
    await worker.run(burst=True, signals=False)
    assert (worker.counts["begun"], worker.counts["done"]) == (2, 2)
