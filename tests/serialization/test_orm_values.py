"""Values as drivers and ORMs return them survive the codec."""

import datetime as dt
import enum
import pickle
import uuid
from dataclasses import make_dataclass
from decimal import Decimal
from typing import Any

import pytest
import sqlalchemy as sa
from asyncpg.pgproto.pgproto import UUID as DriverUUID
from sqlalchemy import orm
from sqlalchemy.ext.mutable import MutableDict
from sqlmodel import Field, Relationship, SQLModel

from fencepost._serialization import hints
from fencepost._serialization.call_keys import printer
from fencepost._serialization.codec import Codec, Unstorable
from fencepost.errors import Refused
from support.values import NOON, describe


class Model(SQLModel, registry=orm.registry()):
    pass


class Shelf(Model, table=True):
    id: uuid.UUID = Field(default_factory=uuid.uuid4, primary_key=True)
    books: list["Book"] = Relationship(back_populates="shelf")


class Book(Model, table=True):
    id: int = Field(primary_key=True)
    shelf_id: uuid.UUID = Field(foreign_key="shelf.id")
    shelf: Shelf = Relationship(back_populates="books")


class Base(orm.MappedAsDataclass, orm.DeclarativeBase):
    pass


class Size(enum.Enum):
    SMALL = 1


class Part(Base):
    __tablename__ = "part"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    product_id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("product.id"))


class Product(Base):
    __tablename__ = "product"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    size: orm.Mapped[Size]
    details: orm.Mapped[dict] = orm.mapped_column(MutableDict.as_mutable(sa.JSON()))
    parts: orm.Mapped[list[Part]] = orm.relationship()


@pytest.fixture
def session():
    engine = sa.create_engine("sqlite://")
    Model.metadata.create_all(engine)
    Base.metadata.create_all(engine)
    with orm.Session(engine) as session:
        session.add(Shelf(books=[Book(id=id) for id in range(5)]))
        session.commit()
        session.expunge_all()
        yield session
    engine.dispose()


def annotated(annotation):
    return Codec().for_function("f", annotation)


def round_trip(annotation, value, make_codec=annotated):
    return make_codec(annotation).decode(*make_codec(annotation).encode(value))


@pytest.mark.parametrize("make_codec", [annotated, Codec])
def test_loaded_relationships_come_back_with_their_cycles(session, make_codec, caplog):
    shelf = session.scalar(sa.select(Shelf))
    assert all(book.shelf is shelf for book in shelf.books)
    copy = round_trip(Shelf, shelf, make_codec)
    assert [book.model_dump() for book in copy.books] == [b.model_dump() for b in shelf.books]
    assert all(book.shelf is copy for book in copy.books)
    assert session.merge(copy) is shelf
    assert not caplog.records
    plain = Codec(Shelf)
    assert plain.decode_plain(plain._encode(shelf)).books == []  # The negative control.


@pytest.mark.parametrize("make_codec", [annotated, Codec])
def test_unloaded_relationship_raises_instead_of_looking_empty(session, make_codec):
    copy = round_trip(Shelf, session.scalar(sa.select(Shelf)), make_codec)
    with pytest.raises(orm.exc.DetachedInstanceError):
        len(copy.books)


@pytest.mark.parametrize("annotation", [Shelf, object])
def test_row_that_a_commit_expired_keeps_its_columns(session, annotation):
    shelf = session.scalar(sa.select(Shelf))
    session.commit()
    assert round_trip(annotation, shelf).id == shelf.id


def test_dataclass_row_comes_back_equal(session, caplog):
    session.add(product := Product(1, Size.SMALL, {"a": 1}, [Part(2, 1)]))
    session.commit()
    assert round_trip(Product | None, product) == product
    assert not caplog.records


EDITS = {
    "column": lambda product: setattr(product, "details", {"a": 1}),
    "deletion": lambda product: delattr(product, "details"),
    "mutable column": lambda product: product.details.update(a=1),
    "collection": lambda product: product.parts.append(Part(1, 1)),
}


@pytest.fixture(params=["cache", "journal"])
def copy(request, session):
    """A product as a cache returns it. The session no longer holds the original."""
    session.add(Product(1, Size.SMALL, {}, []))
    session.commit()
    codec = Codec(Product) if request.param == "cache" else Codec(Product).durable
    stored = codec.encode(session.get(Product, 1))
    session.expunge_all()
    return codec.decode(*stored)


@pytest.mark.parametrize("edit", EDITS)
def test_commit_that_would_drop_an_edit_raises_once(session, copy, edit):
    EDITS[edit](copy)
    with pytest.raises(Refused, match=r"change to Product\.(details|parts).*session\.get"):
        session.commit()
    session.commit()
    saved = session.get(Product, 1)
    assert (saved.details, saved.parts) == ({}, [])


@pytest.mark.parametrize("edit", ["column", "mutable column", "collection"])
@pytest.mark.parametrize("attach", ["merge", "add"])
def test_edited_copy_can_be_merged_or_added(session, copy, edit, attach):
    EDITS[edit](copy)
    getattr(session, attach)(copy)
    session.commit()
    session.expunge_all()
    saved = session.get(Product, 1)
    assert saved.details or saved.parts


@pytest.mark.parametrize("edit", ["column", "mutable column", "collection"])
@pytest.mark.parametrize("attach", ["get", "merge", "add", "control"])
def test_edit_is_saved_if_the_row_is_in_a_session(session, copy, edit, attach):
    if attach == "control":
        sa.inspect(copy).__class__ = orm.InstanceState
    elif attach == "add":
        session.add(copy)
    else:
        copy = session.merge(copy) if attach == "merge" else session.get(Product, copy.id)
    EDITS[edit](copy)
    session.commit()
    saved = session.get(Product, 1)
    assert bool(saved.details or saved.parts) == (attach != "control")


def test_new_row_may_refer_to_a_copy(session):
    copy = round_trip(Shelf, session.scalar(sa.select(Shelf)))
    session.expunge_all()
    session.add(Book(id=9, shelf=copy))
    session.commit()
    assert session.get(Book, 9).shelf_id == copy.id


def test_pickle_of_a_copy_does_not_name_fencepost(session):
    data = pickle.dumps(round_trip(Book, session.get(Book, 1)))
    assert b"RebuiltState" not in data
    assert pickle.loads(data).id == 1


@pytest.mark.parametrize("make_codec", [annotated, Codec])
def test_enum_of_numbers_becomes_the_field_of_a_dataclass(make_codec):
    schema = make_dataclass("Schema", [("size", Size), ("details", list[Size])])
    row = Product(1, Size.SMALL, {}, [])
    vars(row)["details"] = [Size.SMALL]
    assert round_trip(schema, row, make_codec) == schema(Size.SMALL, [Size.SMALL])


def test_uuid_becomes_text_only_for_a_field_of_text():
    for kind, expected in ((str | None, str(uuid.UUID(int=1))), (Any, uuid.UUID(int=1))):
        schema = make_dataclass("Schema", [("id", kind)])
        assert round_trip(schema, Shelf(id=uuid.UUID(int=1)), Codec).id == expected


def test_result_mappings_keep_their_class(session):
    rows = session.execute(sa.select(Shelf.id)).mappings().all()
    copy = round_trip(list[dict], rows)
    assert (copy, type(copy[0])) == (rows, sa.RowMapping)


@pytest.mark.parametrize("annotation", [list[sa.Row], list[tuple[uuid.UUID, int, int]]])
def test_result_rows_keep_their_names_and_types(session, annotation, caplog):
    rows = session.execute(sa.select(Book.shelf_id, Book.id.label("n"), Book.id + 1)).all()
    copy = round_trip(annotation, rows)
    assert (copy, type(copy[0])) == (rows, sa.Row)
    assert [describe(row._asdict()) for row in copy] == [describe(row._asdict()) for row in rows]
    assert not caplog.records


def test_result_row_can_hold_a_mapped_row(session):
    row = session.execute(sa.select(Book, Book.id).order_by(Book.id)).first()
    assert round_trip(sa.Row[tuple[Book, int]], row).Book.shelf_id == row.Book.shelf_id


@pytest.mark.parametrize("make_codec", [annotated, Codec])
def test_collection_of_a_relationship_comes_back_as_a_list(session, make_codec, caplog):
    shelf = session.scalar(sa.select(Shelf))
    assert all(book.shelf is shelf for book in shelf.books)
    copy = round_trip(list[Book], shelf.books, make_codec)
    assert (type(copy), [book.shelf.id for book in copy]) == (list, [shelf.id] * 5)
    assert not caplog.records


def subclass(base):
    return type("Driver", (base,), {})


@pytest.mark.parametrize(
    ("value", "standard"),
    [
        (DriverUUID(bytes(16)), uuid.UUID(int=0)),
        (subclass(Decimal)("1.50"), Decimal("1.50")),
        (subclass(dt.datetime).fromisoformat(NOON.isoformat()), NOON),
        (subclass(dt.date)(2026, 1, 2), dt.date(2026, 1, 2)),
        (subclass(dt.time)(1, 2), dt.time(1, 2)),
        (subclass(dt.timedelta)(3), dt.timedelta(3)),
        (memoryview(b"ab"), b"ab"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_driver_type_is_the_standard_type_in_a_key_but_not_in_a_value(value, standard):
    assert printer(":")(value) == printer(":")(standard)
    if type(value).__name__ == "Driver":
        with pytest.raises(Unstorable, match="a Driver cannot be rebuilt"):
            round_trip(dict[str, Any], {"value": value})
    else:
        copy = round_trip(dict[str, Any], {"value": value})["value"]
        assert (copy, type(copy)) == (value, type(value))


class Catalog(orm.DeclarativeBase):
    id = sa.Column(sa.Integer, primary_key=True)


class Alias(Catalog):
    __tablename__ = "alias"
    language_id = sa.Column(sa.ForeignKey("language.id"))
    code = sa.Column(sa.String)


class Language(Catalog):
    __tablename__ = "language"
    code = sa.Column(sa.String)
    aliases = orm.relationship(Alias, viewonly=True)
    by_code = orm.relationship(Alias, collection_class=orm.attribute_keyed_dict("code"))


class Title(Catalog):
    __tablename__ = "title"
    article_id = sa.Column(sa.ForeignKey("article.id"))
    language_id = sa.Column(sa.ForeignKey("language.id"))
    language = orm.relationship(Language)


def titles_by(key):
    return orm.relationship(Title, collection_class=orm.keyfunc_mapping(key), viewonly=True)


class Article(Catalog):
    __tablename__ = "article"
    by_row = titles_by(lambda title: title.language.code)
    by_optional_row = titles_by(lambda title: getattr(title.language, "code", ""))
    by_list = titles_by(lambda title: title.language.aliases[0].code)
    by_dict = titles_by(lambda title: "".join(title.language.by_code))


@pytest.mark.parametrize("name", ["by_row", "by_optional_row", "by_list", "by_dict"])
def test_key_of_a_collection_can_come_from_a_relationship(session, name):
    Catalog.metadata.create_all(session.connection())
    session.add(Article(id=1))
    for id, code in enumerate(["en", "fr"], 1):
        language = Language(code=code, by_code={code: Alias(code=code)})
        session.add(Title(id=id, article_id=1, language=language))
    session.commit()
    article = session.get(Article, 1)
    assert len(getattr(article, name)) == 2
    titles = getattr(round_trip(Article, article), name)
    assert {code: title.id for code, title in titles.items()} == {"en": 1, "fr": 2}
    members_first = [*session.scalars(sa.select(Language)), article]
    *_, copy = round_trip(list[Language | Article], members_first)
    assert sorted(getattr(copy, name)) == ["en", "fr"]


@pytest.mark.parametrize("make_codec", [annotated, Codec])
def test_refusal_names_the_column_of_a_related_row(make_codec):
    class Code:
        pass

    with pytest.raises(Refused, match=r"in Language\.code, .*Code"):
        make_codec(Title).encode(Title(language=Language(code=Code())))


def test_refusal_of_an_undeclared_row_blames_no_column():
    with pytest.raises(Refused, match="columns of a Language row"):
        Codec(object).encode(Language(code=Size.SMALL))


def test_closures_with_one_annotation_share_its_fingerprint(monkeypatch):
    first = annotated(Article).fingerprint
    assert annotated(Alias).fingerprint != first
    monkeypatch.setattr(hints, "_layout", lambda cls: pytest.fail("it was computed again"))
    assert annotated(Article).fingerprint == first


@pytest.mark.parametrize("lazy", ["dynamic", "select", "write_only"])
def test_row_whose_relationship_would_look_empty_is_not_stored(lazy):
    class Blog(orm.DeclarativeBase):
        id = sa.Column(sa.Integer, primary_key=True)

    class Post(Blog):
        __tablename__ = "posts"
        author_id = sa.Column(sa.ForeignKey("authors.id"))

    class Author(Blog):
        __tablename__ = "authors"
        posts = orm.relationship(Post, lazy=lazy)

    author = Author(id=1)
    orm.make_transient_to_detached(author)
    if lazy == "dynamic":
        with pytest.raises(Unstorable, match=r"Author\.posts would look empty"):
            round_trip(Author, author)
    else:
        assert round_trip(Author, author).id == 1
