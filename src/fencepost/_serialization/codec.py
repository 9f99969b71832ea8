"""Serialize cached values, so that they come back unchanged.

One letter records the format of each value, so a reader with other settings can still decode it:

- ``m`` is msgpack and ``j`` is JSON.
- ``c`` is the format of ``by_column``, for values that the first two would change. It has a signed
  pickle of any Django instances and querysets.
- ``x`` is the format of ``exact``. It replaces ``c`` for a value that is not saved elsewhere.
- ``p`` is an HMAC-SHA256 and a pickle. Only a codec that has the secret reads or writes it.
- ``M``, ``J``, ``C``, ``X`` and ``P`` are the same formats in a zstd frame.
"""

import contextlib
import copy
import datetime as dt
import functools
import hmac
import pickle
import re
import sys
from collections.abc import Callable, Sequence, Set
from typing import Any, Final, Literal, NoExtraItems

import msgspec

from fencepost._core import validate
from fencepost._serialization import by_column, hints, values
from fencepost._serialization.classes import Classes
from fencepost._serialization.columns import Inexact
from fencepost._serialization.dates import replaced_class
from fencepost._serialization.exact import ExactFormat
from fencepost._serialization.instances import SCALAR_BASES
from fencepost._serialization.rows import django_rows, orm_rows
from fencepost._serialization.rows.declared_rows import DeclaredRows, is_database_error
from fencepost.errors import Refused

Format = Literal["msgpack", "json", "pickle"]

MAX_BYTES: Final = 64 * 1024 * 1024
"""The default limit on the size of a value before compression."""

BROKEN: Final = (ValueError, TypeError, OverflowError, RecursionError, msgspec.MsgspecError)
"""The exceptions that msgspec raises for a value or bytes that it cannot handle."""

_PICKLE_ADVICE: Final = (
    "if the cache has a behind() writer, convert the value, or else stop all writes and drain() before "
    "you change its codec, because pending values would become dead letters. To store any object, "
    'pass codec=Codec(format="pickle", secret=...)'
)
_MAPPED_NODE: Final = msgspec.msgpack.encode("mapped")
_ROW_STATE: Final = re.compile(b"_sa_instance_state")  # Unlike `in`, it can search a memoryview.
_SCALAR_BASES: Final = tuple(SCALAR_BASES)
_MIN_SECRET: Final = 16
_SIGNATURE_BYTES: Final = 32


class Undecodable(Exception):
    """The bytes are not a value that this codec may return."""


class Unstorable(Refused):
    """This value would come back changed, so a loader's caller gets ``value`` without the cache."""

    value: Any = None


class _UndeclaredRow(Exception):
    """Encoding has met a row that must be converted first."""


class Codec[T]:
    """The serialization settings for the values of a cache.

    A value comes back equal and of the same type. If it cannot, as with a ``ChainMap``,
    ``set()`` raises ``Refused``, and a loader's caller gets the original without the cache.

    A subclass with its own serialization ignores the annotations of cached functions.

    Args:
        type: The type of the values. Builtins, dataclasses, attrs classes, Structs, TypedDicts,
            pydantic models, enums, times, ``UUID`` and ``Decimal`` are supported, and so are Django's
            models. Values are checked against it, and compatible ones are converted. With None, each
            value keeps its own type.
        format: ``msgpack``, ``json``, or ``pickle`` for any other object, such as a data frame.
            A pickled value is not checked against ``type``.
        secret: The key with which pickles are signed, so that access to the server is not enough to
            run code. In a list, the first key signs and the others are still accepted.
        zstd_above: Compress values larger than this many bytes.
        max_bytes: The maximum size of a value before compression.

    Raises:
        Refused: A setting is invalid, or values of this type cannot be stored.
    """

    def __init__(
        self,
        type: type[T] | None = None,
        *,
        format: Format = "msgpack",
        secret: str | bytes | Sequence[str | bytes] = (),
        zstd_above: int | None = None,
        max_bytes: int = MAX_BYTES,
    ) -> None:
        self.plain = validate.choice("format", format, ("msgpack", "json", "pickle"))[0]
        """The letter of an uncompressed value in the chosen format."""
        self.max_bytes = max_bytes
        secrets = [secret] if isinstance(secret, str | bytes) else list(secret or ())
        if bool(secrets) != (format == "pickle"):
            raise Refused('format="pickle" needs a secret, and no other format takes one')
        if not all(isinstance(key, str | bytes) and len(key) >= _MIN_SECRET for key in secrets):
            raise Refused(
                f"a secret must be a string or bytes of at least {_MIN_SECRET} characters"
            )
        self._keys = tuple(
            hmac.digest(key.encode() if isinstance(key, str) else key, b"fencepost.cache", "sha256")
            for key in secrets
        )
        module = msgspec.json if format == "json" else msgspec.msgpack
        self._encode = module.Encoder(enc_hook=of_model).encode
        self._zstd_above = zstd_above
        self._zstd: Any = _zstd() if zstd_above is not None else None
        self._type: Any = Any if type is None else type
        self._from_annotation = False
        self._writable: Any = None
        self._subject = "a cached value"
        self._is_durable = False
        self._expects_columns = False
        try:
            self._build_decoders(self._type)
        except (NameError, ImportError, AttributeError) as error:
            raise Refused(
                f"values of type {type!r} cannot be stored, because an annotation cannot be "
                f"resolved: {error}; if that name is imported under TYPE_CHECKING, import it at run "
                "time. Otherwise define it at the top level of its module, before the cache"
            ) from None
        except (TypeError, RecursionError) as error:
            raise Refused(f"values of type {type!r} cannot be stored: {error}") from None

    def _build_decoders(self, checked: Any) -> None:
        self._decoders: dict[str, Callable[[Any], Any]]
        if self._keys:  # An entry in another format may have lost its types, so it is a miss.
            self._decoders = {"p": self._unpickle}
        else:
            self._decoders = {
                "m": msgspec.msgpack.Decoder(checked, dec_hook=as_model).decode,
                "j": msgspec.json.Decoder(checked, dec_hook=as_model).decode,
            }
        self.decode_plain = self._decoders[self.plain]
        self._checked = checked

    @functools.cached_property
    def _classes(self) -> Classes:
        return Classes(self._type)

    @functools.cached_property
    def _exact(self) -> ExactFormat:
        return ExactFormat(self._type, self._convert)

    @functools.cached_property
    def _kinds(self) -> tuple[bool, bool]:
        """Whether the type has a mapped class, and whether it has a pydantic model."""
        classes = [cls for _, cls in hints.declared_types(self._type)]
        has_rows = any(map(orm_rows.mapper_of, classes))
        return has_rows, any(hasattr(cls, "model_validate") for cls in classes)

    @functools.cached_property
    def _allowed_models(self) -> tuple[type, ...]:
        return django_rows.allowed_models(self._type)

    @functools.cached_property
    def _open_dict(self) -> str | None:
        """The name of a declared TypedDict with ``extra_items``, which msgspec would drop."""
        for name, cls in hints.declared_types(self._type):
            if getattr(cls, "__extra_items__", NoExtraItems) is not NoExtraItems:
                return name
        return None

    @functools.cached_property
    def durable(self) -> Codec[T]:
        """This codec for values that cannot be loaded again. It is for internal use.

        It writes only classes that the declared type names, so that every flusher can rebuild them.
        """
        return self._copy(_is_durable=True)

    def _copy(self, **changes: Any) -> Codec[T]:
        codec = copy.copy(self)
        for name, member in vars(Codec).items():
            if isinstance(member, functools.cached_property):
                vars(codec).pop(name, None)
        vars(codec).update(changes)
        return codec

    @functools.cached_property
    def _rows(self) -> DeclaredRows:
        # An annotation allows any subclass, but an explicit type drops a subclass's fields.
        narrows = not self._from_annotation
        return DeclaredRows(self._type, self._subject, narrows=narrows)

    @functools.cached_property
    def _written(self) -> DeclaredRows:
        return DeclaredRows(self._writable, self._subject, narrows=True)

    @functools.cached_property
    def fingerprint(self) -> bytes:
        """A hash of the declared type's fields. It is empty if there is no declared type."""
        return b"" if self._is_custom or self._type is Any else hints.fields_fingerprint(self._type)

    def accepts(self, fingerprint: bytes) -> bool:
        """Return false if a value with this fingerprint was stored for other fields."""
        return not fingerprint or self.fingerprint in (fingerprint, b"")

    def _convert(self, data: Any) -> Any:
        if self._checked is not self._type:
            raise TypeError("the value was stored with another return annotation")
        return msgspec.convert(data, self._type, from_attributes=True, dec_hook=_as_model_by_name)

    def _settings(self) -> tuple[object, ...]:
        limits = self._zstd_above, self.max_bytes, self._keys
        return self._type, self.plain, limits, self._from_annotation, self._writable

    def __eq__(self, other: object) -> bool:
        if type(self) is not Codec or type(other) is not Codec:  # A subclass may have more state.
            return self is other
        return self._settings() == other._settings()

    def __hash__(self) -> int:
        if type(self) is not Codec:
            return id(self)
        return hash(self._settings()[1:-1])  # An annotation need not be hashable.

    @functools.cached_property
    def _is_custom(self) -> bool:
        """Whether a subclass has its own serialization, which may not know the newer formats."""
        methods = ("encode", "decode", "as_read")
        return any(getattr(type(self), name) is not getattr(Codec, name) for name in methods)

    def for_function(self, name: str, annotation: Any, *, writes: bool = False) -> Codec[Any]:
        """Return the codec for the results of one cached function. It is for internal use.

        Args:
            name: The function's name, for messages.
            annotation: Its return annotation, or ``Any``. An explicit ``type`` takes precedence.
            writes: Whether it stores what other code writes to the function's keys.
        """
        if self._is_custom:
            return self
        codec = self._copy(_subject=f"the result of {name}")
        codec._specialize(annotation, writes)  # noqa: SLF001
        return codec

    def _specialize(self, annotation: Any, writes: bool) -> None:
        if writes:
            self._writable = self._type if annotation in (Any, object) else annotation or type(None)
        if self._type in (Any, object) and annotation is not Any:
            self._type, self._from_annotation = annotation, True
            # The other formats handle what msgspec cannot, such as a union of two dataclasses.
            with contextlib.suppress(Exception):
                self._build_decoders(annotation)

    def prepare(self, value: T) -> tuple[str, bytes, T]:
        """Serialize a value and read it back.

        Returns:
            The format letter, the bytes, and the value as a later reader will get it.

        Raises:
            Refused: The value is too large, has the wrong type or cannot be stored.
        """
        if self._is_custom:
            result = self.as_read(value)
            return *self.encode(result), result
        letter, data, result = self._serialize(value)
        letter, data = self._compress(letter, data)
        return letter, data, result

    def encode(self, value: T) -> tuple[str, bytes]:
        """Return the format letter and the bytes of a value.

        Raises:
            Refused: The value is too large, has the wrong type or cannot be stored.
        """
        return self._compress(*self._serialize(value)[:2])

    def as_read(self, value: T) -> T:
        """Return a copy of a value as a later reader will get it. It raises as ``encode`` does."""
        return self._serialize(value)[2]

    def may_stand_in(self, value: Any) -> bool:
        """Return whether a written value fits its function's annotation. It is for internal use."""
        if self._is_custom:
            return True
        kinds = set(map(type, values.parts_of(value)))
        if not all(map(self._written.declares, filter(_has_fields, kinds))):
            return False
        try:
            msgspec.msgpack.Decoder(self._writable)
        except Exception:  # msgspec knows no union of classes, so plain data may stand for none.
            names_dict = any(cls is dict for _, cls in hints.declared_types(self._writable))
            return type(value) is not dict or names_dict
        try:
            msgspec.convert(value, self._writable, dec_hook=_as_model_by_name)
        except Exception:  # An application's validator may raise anything.
            return False
        return True

    def conform(self, value: Any) -> Any:
        """Convert plain data that is written to a cached function's key. It is for internal use."""
        if self._is_custom:
            return value
        with contextlib.suppress(Exception):  # An application's validator may raise anything.
            return msgspec.convert(value, self._writable, dec_hook=_as_model_by_name)
        return value

    def may_hold_rows(self, letter: str, data: bytes) -> bool:
        """Return false if the stored form shows that a value had no ORM row. It is for internal use."""
        if self._is_custom or letter not in ("m", "j", "c") or self._rows.has_converted:
            return True
        return letter == "c" and _MAPPED_NODE in data

    def _serialize(self, value: T) -> tuple[str, bytes, T]:
        if self._keys:
            self._check_size(values.measure(value, keeps_references=True)[0])
            return self._pickle(value)
        if self._type in (Any, object):
            if (size := values.plain_size(value)) is not None:
                self._check_size(size)
                with contextlib.suppress(*BROKEN):
                    data, result = self._through_plain(value)
                    if self.plain == "m" or not values.differences(value, result):
                        return self.plain, data, result
        elif not self._from_annotation:
            return self._as_declared_type(value)
        elif self._suits_plain_format(value):
            value, kinds = self._measured(value)
            with contextlib.suppress(Exception):  # An application's validator may raise anything.
                data, result = self._through_plain(value)
                if not values.differences(value, result, kinds):
                    return self.plain, data, result
            self._expects_columns = self.plain == "m"  # The next result is probably alike.
        return self._exactly(value)

    def _suits_plain_format(self, value: Any) -> bool:
        """Return whether msgspec's typed decoder may read a function's result faster than columns."""
        has_rows, has_models = self._kinds
        if self._writable is not None:  # Its readers include those that have no type.
            return values.plain_size(value) is not None
        # msgspec would follow the lazy relationships of a dataclass row.
        if has_rows or self._expects_columns:
            return False
        return not has_models or self.plain == "j" or values.has_few_parts(value)

    def _measured(self, value: Any) -> tuple[Any, Set[Any]]:
        """Check a value's size. Return it without undeclared rows, and the classes that it had."""
        size, kinds = values.measure(value)
        self._check_size(size)
        return self._rows.convert(value) if values.may_have_rows(kinds) else value, kinds

    def _through_plain(self, value: Any) -> tuple[bytes, Any]:
        data = self._encode(value)
        if len(data) > self.max_bytes:
            raise ValueError("the value is too large for the plain format")
        return data, self.decode_plain(data)

    def _as_declared_type(self, value: Any, *, converted: bool = False) -> tuple[str, bytes, T]:
        """Check a value against an explicit type, and convert what is compatible with it."""
        if name := self._open_dict:
            raise Refused(f"type= would drop the extra_items of {name}; use dict in its place")
        value, kinds = self._measured(value)
        result = failure = None
        try:
            if not self._kinds[0] or not values.rows_in(value):
                data, result = self._through_plain(value)
                changes = values.differences(value, result, kinds)
                if not any(self._is_loss(*pair) for pair in changes):
                    if converted or not changes:
                        return self.plain, data, result
                    # Store the converted value, so that dropped fields never reach the server.
                    return self._as_declared_type(result, converted=True)
        except Refused:
            raise
        except BROKEN as error:
            failure = error
        try:
            value = self._convert(value)
        except BROKEN as error:
            if result is not None and not converted:  # An example is a model under type=dict.
                return self._as_declared_type(result, converted=True)
            subject = f"{self._subject} ({type(value).__name__})"
            raise Refused(f"{subject} is not of the type given: {failure or error}") from error
        return self._exactly(value)

    def _is_loss(self, old: Any, new: Any) -> bool:
        """Return false for a conversion that ``type=`` asked for, such as a dict to a dataclass."""
        if type(old) is type(new) is dict and new.keys() < old.keys():
            return False  # A TypedDict drops the keys that it does not declare.
        if type(old) is type(new) or old is None or new is None:
            return True
        kind: Any = type(new)
        if hints.field_names(kind) is not None:
            return False  # Narrowing a subclass to the declared class may hide fields on purpose.
        is_plain = type(old) in values.PLAIN_TYPES
        return isinstance(old, kind) or (self._classes.is_open and not is_plain)

    def _exactly(self, value: T, *, converted: bool = False) -> tuple[str, bytes, T]:
        def check(cls: type) -> None:
            if issubclass(cls, dt.tzinfo):
                if self._is_durable:  # The format of ``exact`` would keep only its offset.
                    raise Inexact(f"its time zone is a {cls.__name__}; use a zone of zoneinfo")
            elif django_rows.is_pickled(cls):
                self._check_model(cls)
            elif not converted and self._rows.must_convert(cls):
                raise _UndeclaredRow

        try:
            data, result = by_column.encode(value, self._classes, self.max_bytes, check)
        except _UndeclaredRow:
            data = None
        except Refused:
            raise
        except by_column.TooLarge as error:
            self._check_size(error.args[0])
            raise
        except (*BROKEN, AttributeError) as error:  # A field of the instance may be unset.
            raise self._refusal(value, error) from error
        if data is None:
            return self._exactly(self._rows.convert(value), converted=True)
        return self._for_every_flusher(value) if self._is_durable else ("c", data, result)

    def _check_model(self, model: type) -> None:
        """Raise ``Refused`` unless this codec may store the instances of a Django model."""
        name = model.__name__
        if self._is_durable:
            raise Refused(
                f"a {name} of Django cannot be written behind, because a new SECRET_KEY or a new "
                "field would lose the value; write its fields as a dict"
            )
        if self._writable is not None:
            raise Refused(
                f"a {name} of Django cannot be written to the key of a cached function, because it "
                "may hold what one view has added; save it, and call the function's invalidate()"
            )
        if not issubclass(model, self._allowed_models):
            raise Refused(
                f"{self._subject} cannot be stored: it has a {name} of Django, but its type names "
                f"other classes; if readers may see all columns, name {name} in that type. "
                "Otherwise convert it to a class that has only the public fields"
            )

    def _refusal(self, value: Any, error: Exception) -> Refused:
        problem = f"{self._subject} ({type(value).__name__}) cannot be stored: {error}"
        if not isinstance(error, Inexact):
            return Refused(f"{problem}; {_PICKLE_ADVICE}")
        refusal = Unstorable(problem)
        refusal.value = value
        return refusal

    def _for_every_flusher(self, value: T) -> tuple[str, bytes, T]:
        try:
            data = self._exact.encode(value)
            self._check_size(len(data))
            return "x", data, self._exact.decode(data)
        except Refused:
            raise
        except BROKEN as error:
            raise Refused(
                f"{self._subject} cannot be written behind: {error}; if that is a class of yours, "
                "name it in the cache's type=, so that every flusher can rebuild it. Otherwise "
                "convert it to a standard type"
            ) from error

    def _decode_columns(self, data: bytes) -> Any:
        schema, value = by_column.decode(data, self._classes)
        if schema == self._classes.schema:
            return value
        if self._from_annotation and any(
            map(django_rows.is_pickled, {*map(type, values.parts_of(value))})
        ):  # The writer has not imported the function, so it could not refuse the value.
            raise ValueError("a cached function returns only its own Django instances")
        return value if self._type in (Any, object) else self._convert(value)

    def _pickle(self, value: T) -> tuple[str, bytes, T]:
        try:
            data = pickle.dumps(value, 5)
            self._check_size(_SIGNATURE_BYTES + len(data))
            # Searching the bytes is much faster than visiting the value's parts.
            if self._rows.has_records and b"sqlalchemy" in data:
                converted = self._rows.convert(value)
                data = data if converted is value else pickle.dumps(converted, 5)
            result = _load_pickle(data)
        except Inexact as error:
            raise self._refusal(value, error) from error
        except Refused:
            raise
        except Exception as error:  # An object's own hooks may raise anything.
            if is_database_error(error):
                raise
            raise Refused(f"{self._subject} cannot be pickled: {error}") from error
        return "p", hmac.digest(self._keys[0], data, "sha256") + data, result

    def _unpickle(self, signed: bytes) -> Any:
        signature, data = signed[:_SIGNATURE_BYTES], memoryview(signed)[_SIGNATURE_BYTES:]
        expected = (hmac.digest(key, data, "sha256") for key in self._keys)
        if not any(hmac.compare_digest(signature, each) for each in expected):
            raise ValueError("the pickle was not signed with this codec's secret")
        try:
            return _load_pickle(signed, _SIGNATURE_BYTES)
        except Exception as error:  # For example, its class has moved.
            raise ValueError(f"the pickle cannot be loaded: {error!r}") from error

    def _check_size(self, size: int) -> None:
        if size > self.max_bytes:
            raise Refused(
                f"a value of at least {size} bytes is larger than {self.max_bytes} (max_bytes)"
            )

    def _compress(self, letter: str, data: bytes) -> tuple[str, bytes]:
        if self._zstd_above is not None and len(data) > self._zstd_above:
            compressed = self._zstd.compress(data)
            if len(compressed) < len(data):
                letter, data = letter.upper(), compressed
        return letter, data

    def decode(self, letter: str, packed: bytes) -> T:
        """Return the value that ``encode`` serialized.

        Raises:
            Undecodable: The bytes are malformed, too large or of another type.
        """
        decode = self.decode_plain
        if letter != self.plain:
            if letter in ("M", "J", "C", "X", "P"):
                letter, packed = letter.lower(), self._decompress(packed)
            if letter in self._decoders:
                decode = self._decoders[letter]
            elif letter in ("c", "x") and not self._keys:
                decode = self._decode_columns if letter == "c" else self._exact.decode
            else:
                raise Undecodable(f"unknown format {letter!r}")
        if len(packed) > self.max_bytes:
            raise Undecodable(f"the value has {len(packed)} bytes, more than {self.max_bytes}")
        try:
            value: T = decode(packed)
        except BROKEN as error:
            raise Undecodable(str(error)) from error
        return value

    def _decompress(self, frame: bytes) -> bytes:
        try:
            zstd = self._zstd = self._zstd or _zstd()
        except Refused as error:
            raise Undecodable(str(error)) from None
        try:
            # Check the size first, or a few bytes could expand to gigabytes.
            size = zstd.get_frame_info(frame).decompressed_size
            if size is None or size > self.max_bytes:
                raise Undecodable(f"the frame holds {size} bytes, more than {self.max_bytes}")
            decompressor = zstd.ZstdDecompressor()
            data: bytes = decompressor.decompress(frame, size + 1)
        except zstd.ZstdError as error:
            raise Undecodable(str(error)) from error
        if not decompressor.eof:
            raise Undecodable("the frame is incomplete")
        return data


def _load_pickle(data: bytes, start: int = 0) -> Any:
    """Load a pickle that this process has just written, or whose signature it has verified."""
    value = pickle.loads(memoryview(data)[start:])  # noqa: S301
    if "sqlalchemy.orm" in sys.modules and _ROW_STATE.search(data):
        from fencepost._serialization.rows.detached_rows import RebuiltState

        for state in values.rows_in(value):
            orm_rows.refuse_dynamic(state.mapper)
            state.__class__, state.fencepost_session = RebuiltState, orm_rows.given_session.get()
    return value


def _has_fields(cls: type) -> bool:
    """Return whether the instances of a class could have fields that an annotation leaves out."""
    is_django_model = hasattr(cls, "_meta") and hasattr(cls, "DoesNotExist")
    return is_django_model or orm_rows.is_row_class(cls) or hints.field_names(cls) is not None


def of_model(value: Any) -> Any:
    """Convert a pydantic model or a scalar's subclass to plain data. It is msgspec's encode hook."""
    if hasattr(value, "model_dump") and not isinstance(value, _SCALAR_BASES):
        return value.model_dump(by_alias=True, round_trip=True)
    for base, to_builtin in SCALAR_BASES.items():
        if isinstance(value, base):
            return to_builtin(value)
    if orm_rows.result_row_tag(type(value)) in ("Record", "sqlite3.Row"):
        return dict(value)
    if (standard := values.to_standard(value)) is not None:
        return standard
    raise TypeError(
        hints.pydantic_v1_problem(type(value))
        or f"{type(value).__name__} is not a builtin type, dataclass, Struct or pydantic model"
    )


def as_model(type: Any, plain: Any) -> Any:
    """Build a pydantic model from plain data. It is msgspec's decode hook.

    For any other class the data is returned unchanged, and msgspec rejects it as the wrong type.
    """
    if hasattr(type, "model_validate"):
        return _validate_model(type, plain)
    if standard := replaced_class(type):  # The annotation was evaluated under frozen time.
        return msgspec.convert(plain, standard)
    return plain


def _validate_model(cls: Any, plain: Any, **options: bool) -> Any:
    try:
        return cls.model_validate(plain, strict=False, **options)
    except (LookupError, AttributeError) as error:
        # A "before" validator may accept only raw input, and not the model's own output.
        raise ValueError(f"a validator of {cls.__name__} raised {error!r}") from error
    except RuntimeError:
        if hints.is_base_model(cls):
            raise ValueError("BaseModel has no fields; annotate one of its subclasses") from None
        raise


def _as_model_by_name(cls: Any, plain: Any) -> Any:
    if not hasattr(cls, "model_validate"):
        return as_model(cls, plain)
    return plain if isinstance(plain, cls) else _validate_model(cls, plain, by_name=True)


def _zstd() -> Any:
    try:
        from compression import zstd
    except ImportError:
        raise Refused("compression needs a Python that was built with libzstd") from None
    return zstd
