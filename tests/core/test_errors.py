"""Error types distinguish a call that was not applied from one whose outcome is unknown."""

from __future__ import annotations

import copy
import pickle

import pytest

import fencepost
from fencepost import errors
from fencepost._core.script import Call
from fencepost.cache.protocol.lease import Stopped
from fencepost.errors import (
    ClientClosed,
    Denied,
    FencepostError,
    LockTimeout,
    OutcomeUnknown,
    Overloaded,
    RefreshRejected,
    ScriptMissing,
    ServerError,
    Superseded,
    Unavailable,
    UnknownItem,
)
from fencepost.jobs.job import JobFailed
from fencepost.wire import resp
from fencepost.wire.resp import NotPrimary, NotReady, error_of
from fencepost.wire.retry import RetryAction, RetryState


def test_public_errors_are_exported() -> None:
    for name, cls in vars(errors).items():
        if isinstance(cls, type) and issubclass(cls, FencepostError) and name != "ScriptMissing":
            assert getattr(fencepost, name) is cls


@pytest.mark.parametrize(
    "error",
    [
        Unavailable("away"),
        Overloaded("full", retry_after=3.0),
        LockTimeout("held", owner="ann", fence=7, remaining=2.0),
        Superseded("late", by="epoch"),
        RefreshRejected("late", reason="older", as_of=4.0),
        UnknownItem("none"),
        ServerError("WRONGTYPE Operation"),
        Stopped("expired"),
        JobFailed("gone", state="dead"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_errors_survive_pickling(error: FencepostError) -> None:
    """A process pool breaks if it cannot unpickle an exception."""
    for again in (pickle.loads(pickle.dumps(error)), copy.copy(error)):
        assert type(again) is type(error)
        assert (str(again), again.args, vars(again)) == (str(error), error.args, vars(error))


def test_outcome_unknown_is_not_caught_as_unavailable() -> None:
    """Code that retries on Unavailable must not repeat a call that may have been applied."""
    assert not issubclass(OutcomeUnknown, Unavailable)
    assert not issubclass(Unavailable, OutcomeUnknown)
    assert not issubclass(ServerError, Unavailable)


@pytest.mark.parametrize(
    ("text", "kind", "code"),
    [
        ("WRONGTYPE Operation against …", ServerError, "WRONGTYPE"),
        ("NOSCRIPT No matching script", ScriptMissing, "NOSCRIPT"),
        ("READONLY You can't write", NotPrimary, "READONLY"),
        ("STALELINK it was a replica meanwhile", NotPrimary, "STALELINK"),
        ("LOADING Redis is loading", NotReady, "LOADING"),
        ("BUSY Redis is busy", NotReady, "BUSY"),
        ("MASTERDOWN Link with MASTER is down", NotReady, "MASTERDOWN"),
        ("ERR unknown command", ServerError, "ERR"),
        ("", ServerError, ""),
        (
            "ERR Error running script (call to f_0123): @user_script:3: -READONLY You can't write",
            NotPrimary,
            "READONLY",
        ),
    ],
)
def test_error_reply_becomes_its_type(text: str, kind: type, code: str) -> None:
    error = error_of(text)
    assert type(error) is kind
    assert isinstance(error, ServerError)
    assert error.code == code


@pytest.mark.parametrize(
    "text",
    [
        "OOM command not allowed when used memory > 'maxmemory'.",
        "NOREPLICAS Not enough good replicas to write.",
        "MISCONF Errors writing to the AOF file: No space left on device",
    ],
)
def test_full_server_is_overloaded(text: str) -> None:
    error = error_of(text)
    assert isinstance(error, Overloaded)
    assert error.retry_after > 0


def test_parser_returns_error_replies_with_invalid_utf8() -> None:
    reader = resp.make_reader()
    reader.feed(b"-ERR \xff\xfe\r\n-WRONGTYPE x\r\n*1\r\n-ERR inner\r\n")
    assert isinstance(reader.gets(), ServerError)
    assert reader.gets().code == "WRONGTYPE"
    assert isinstance(reader.gets()[0], ServerError)
    assert reader.gets() is resp.NOTHING


# Retry policy

PLAIN = Call("incr", ("INCR", "k"), int)
HARMLESS = Call("get", ("GET", "k"), bytes, resend=True)


def classify(call: Call[object], *errors: FencepostError, left: float = 60.0) -> RetryAction:
    state = RetryState()
    for error in errors[:-1]:
        state.on_failure(call, error, left=60.0)
    return state.on_failure(call, errors[-1], left=left)


def test_unapplied_call_is_retried() -> None:
    for error in (Unavailable("x"), NotReady("LOADING x")):
        assert classify(PLAIN, error) is RetryAction.RESEND
    assert classify(PLAIN, NotPrimary("READONLY x")) is RetryAction.RESEND
    assert classify(HARMLESS, OutcomeUnknown("x")) is RetryAction.RESEND


@pytest.mark.parametrize(
    "error",
    [
        OutcomeUnknown("x"),
        ServerError("WRONGTYPE x"),
        ClientClosed("x"),
        Denied("x"),
        ScriptMissing("NOSCRIPT"),
        Overloaded("x"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_other_errors_are_raised(error: FencepostError) -> None:
    with pytest.raises(type(error)) as caught:
        classify(PLAIN, error)
    assert caught.value is error


def test_rejection_at_the_call_timeout_raises_unavailable() -> None:
    for error in (NotReady("LOADING x"), NotPrimary("READONLY x")):
        with pytest.raises(Unavailable, match="nothing was applied") as caught:
            classify(PLAIN, error, left=0.0)
        assert caught.value.__cause__ is error


@pytest.mark.parametrize(
    "last", [Unavailable("x"), NotReady("LOADING x"), NotPrimary("READONLY x"), Overloaded("x")]
)
def test_outcome_stays_unknown_after_a_failed_retry(last: FencepostError) -> None:
    first = OutcomeUnknown("first")
    with pytest.raises(OutcomeUnknown) as caught:
        classify(HARMLESS, first, last, left=0.0)
    assert caught.value is first
    assert caught.value.__cause__ is last
